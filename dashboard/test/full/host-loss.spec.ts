import { expect, test } from "../support/fixtures";

// A host stays off, so this test has its own cluster.
test.use({ clusterFlags: "--vms=0 --hosts=3" });

test("nothing on an unreachable host is shown as working", async ({ page, ui, api }) => {
  const nvme_tcp = { portals: ["a.invalid", "b.invalid"], subsystem: "nqn.test" };
  const kind = { shared_lun: { luns: ["naa.5101"], nvme_tcp } };
  await api.call("pool_create", { body: { name: "san", kind } });
  await api.call("volume_create", {
    body: { name: "stuck-root", size: 16, local: true, host: "dev-3" },
  });
  await api.runVm("stuck", { disks: [{ volume: "stuck-root" }] });
  await api.runVm("mobile", { host: "dev-3", disks: [await api.createDisk("mobile-root", "san")] });

  await page.goto("/hosts");
  await ui.choose("dev-3", "Power off");
  await expect(ui.dialog).toContainText("stuck, which shuts down and stays down until");
  await expect(ui.dialog).toContainText(/mobile, which shuts down and restarts on dev-[12]/);
  await ui.submit("Power off");

  // The open list changes without a reload.
  await ui.link("Virtual machines").click();
  await expect(ui.row("stuck")).toContainText("Unknown", { timeout: 120_000 });
  await page.getByLabel("Filter by status").selectOption("Running");
  await expect(ui.row("mobile")).toBeVisible({ timeout: 120_000 });
  await expect(ui.row("stuck")).toBeHidden();

  await page.goto("/vms/stuck");
  await expect(ui.card("Guest agent")).toContainText("The VM's host is unreachable.");
  await ui.expectAccessible();

  await page.goto("/");
  await expect(page.getByRole("link", { name: "Running VMs" })).toContainText(
    /1 of 2\s*1 in an unknown state/,
  );
  await expect(ui.card("Alerts")).toContainText("The state of VM “stuck” is unknown");

  await page.goto("/pools");
  await expect(ui.row("dev-3")).toContainText("Unreachable");
  await ui.link("san").click();
  await expect(ui.card("Paths")).toContainText("dev-3AllUnknownThe host is unreachable");
  await expect(ui.card("Fencing")).toContainText(/dev-3(Unreachable|Being fenced|Fenced)/);
});
