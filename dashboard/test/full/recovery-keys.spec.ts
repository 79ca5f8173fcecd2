import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { expect, test } from "../support/fixtures";

// A host stays off, so this test has its own cluster.
test.use({ clusterFlags: "--vms 0 --hosts=3" });

test("the recovery key of a host that is off can be read", async ({ page, ui, api, cluster }) => {
  // A simulated host reports its key when it starts.
  await writeFile(join(cluster.dir, "dev-3/state/simulated-recovery-key"), "key-of-dev-3");
  await api.call("host_power", { host: "dev-3", body: { action: "reboot" } });
  await page.goto("/");
  const show = ui.button("Show keys", ui.card("Alerts"));
  await expect(show).toBeVisible({ timeout: 90_000 });
  await api.call("host_power", { host: "dev-3", body: { action: "power_off" } });
  await expect(() => api.call("host_boot_get", { host: "dev-3" })).not.toPass();

  await show.click();
  await ui.button("Show keys", ui.dialog).click();
  await expect(ui.dialog.getByLabel(/^dev-3, stored/)).toHaveText("key-of-dev-3");
  await ui.expectAccessible();
  await ui.submit("Close");
  await expect(show).toBeHidden();

  await page.goto("/hosts");
  await ui.choose("dev-3", "Show recovery key");
  await expect(ui.dialog.getByLabel("Recovery key", { exact: true })).toHaveText("key-of-dev-3");
});
