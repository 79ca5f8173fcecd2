import { expect, test } from "../support/fixtures";

// No other file has these flags, so the cluster has no other volumes.
test.use({ clusterFlags: "--vms 0 --hosts 3" });

test("a verification is cancelled, repeated and shown as text", async ({ page, ui, api }) => {
  test.slow();
  const slowly = { timeout: 60_000 };
  const size = { "Data per measurement (MiB)": "8" };
  // A run first removes old test objects, so it waits while this one is attached.
  const volume = "lqx-verify-c3a41aff-0001";
  await api.call("volume_create", { body: { name: volume, size: 16, host: "dev-1" } });
  await api.runVm("holder", { disks: [{ volume }] });
  await page.goto("/verification");
  await ui.button("Verify cluster").click();
  await ui.submit("Start", size);
  await ui.button("Cancel verification").click();
  await expect(ui.card("Summary")).toContainText("Cancelling");
  await api.call("vm_kill", { vm: "holder" });
  await expect(() => api.call("vm_delete", { vm: "holder" })).toPass(slowly);
  await expect(page.getByText(/task was cancelled/)).toBeVisible(slowly);
  await expect(ui.row("cleanup")).toContainText("Passed");
  expect((await api.call("volume_list")).items).toEqual([]);

  await ui.button("Verify cluster").click();
  await ui.submit("Start", { ...size, Networks: false, "dev-2": true });
  await page.reload();
  await expect(ui.card("Summary")).toContainText("Passed", slowly);
  await expect(ui.row("flush").first()).toContainText(/Passed.*dev-2.*local storage/);
  await expect(ui.row("dev-1")).toHaveCount(0);
  await ui.expectAccessible();

  // The simulated guest prints no markup, so the test puts some into the reply.
  const json = await api.call("verification_get");
  for (const check of json.last?.report.checks ?? []) check.detail = "<b>guest</b>";
  await page.route("**/api/v1/verification*", (route) => route.fulfill({ json }));
  await page.reload();
  await expect(ui.row("cleanup")).toContainText("<b>guest</b>");
});
