import { expect, test } from "../support/fixtures";
import { beginStalledShutdown } from "../support/shutdown";

// No other file has these flags, so no other file needs this cluster afterwards.
test.use({ clusterFlags: "--hosts=3 --vms=1" });

test("a shutdown skips a lost host, and the page keeps the last report", async ({ ui, api }) => {
  await beginStalledShutdown(ui, api, { "Leave the VMs stopped": true });
  await ui.button("Skip unreachable hosts").click({ timeout: 60_000 });
  const progress = ui.card("Cluster shutdown");
  await expect(progress).toContainText("This host no longer responds", { timeout: 60_000 });
  await expect(progress).toContainText(/The VMs stay stopped.*dev-3Unreachable/);
  await ui.expectAccessible();
});
