import { expect, test } from "../support/fixtures";
import { beginStalledShutdown } from "../support/shutdown";

// No other file has these flags, so no other file needs the host that this test powers off.
test.use({ clusterFlags: "--hosts=3 --vms=2" });

test("a canceled shutdown starts the VMs again", async ({ ui, api }) => {
  await beginStalledShutdown(ui, api);
  expect((await api.vm("web")).phase).toBe("stopped");
  await ui.button("Cancel shutdown").click();
  await expect(ui.card("Cluster shutdown")).toBeHidden();
  await expect.poll(async () => (await api.vm("web")).phase).toBe("running");
});
