import { expect, test } from "../support/fixtures";

// No other file has these flags, so no other file needs this cluster afterwards.
test.use({ clusterFlags: "--hosts=3 --vms=1" });

const CONFIRMED = { "Type “shut down” to confirm": "shut down" };

test("the cluster shuts down, and the page keeps its last report", async ({ page, ui, api }) => {
  await api.runVm("web");
  await page.goto("/hosts");
  await ui.button("Shut down cluster").click();
  await expect(ui.dialog).toContainText("The running state of 1 VM");
  await expect(ui.button("Shut down", ui.dialog)).toBeDisabled();
  await ui.expectAccessible();
  await ui.submit("Shut down", { ...CONFIRMED, "Leave the VMs stopped": true });
  await expect(ui.card("Cluster shutdown")).toContainText("The VMs stay stopped");
  await expect(ui.card("Cluster shutdown")).toContainText("This host no longer responds", {
    timeout: 60_000,
  });
  await ui.expectAccessible();
});
