import { expect, test } from "../support/fixtures";
import { measured, MIB } from "../support/storage";

test.use({ clusterFlags: "--hosts=2" });

test("maintenance says that a disk fits nowhere, and continues once it does", async ({
  page,
  ui,
  api,
}) => {
  const size = Math.ceil((await measured(api, "dev-1")).total_bytes / MIB) + 1;
  const thin = (host: string) => api.call("host_overcommit_set", { host, body: { percent: 400 } });
  await thin("dev-2");
  await api.call("volume_create", {
    body: { name: "archive-root", size, local: true, host: "dev-2" },
  });
  await api.runVm("archive", { disks: [{ volume: "archive-root" }] });

  await page.goto("/hosts/dev-2");
  await ui.button("Enter maintenance").click();
  await expect(ui.dialog).toContainText(/archive.*Cannot move.*available, but/);
  await ui.submit("Enter maintenance");
  await expect(page.getByText("1 VM not yet evacuated")).toBeVisible();
  await ui.expectAccessible();

  await ui.button("Retry evacuation").click();
  await expect(ui.dialog).toContainText(/archive.*Cannot move/);
  await ui.submit("Retry evacuation");
  await thin("dev-1");
  await expect(page.getByText("The host is evacuated")).toBeVisible();
  expect((await api.vm("archive")).phase).toBe("running");
});
