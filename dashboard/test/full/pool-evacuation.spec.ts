import { expect, test } from "../support/fixtures";
import { addNfsPool } from "../support/storage";

test("a pool is evacuated after a preview", async ({ page, ui, api }) => {
  for (const name of ["retiring", "successor"]) await addNfsPool(api, name);
  await api.createDisk("ledger", "retiring");
  const pool = (name: string) => api.call("pool_get", { pool: name });

  await page.goto(`/pools/${(await pool("retiring")).id}`);
  await ui.choose("retiring", "Evacuate");
  await ui.fill({ "Destination pool": "successor" });
  await expect(ui.dialog).toContainText(/ledger.*Moves/);
  await ui.expectAccessible();
  await ui.submit("Evacuate");
  await expect(ui.card("Notifications")).toContainText("Evacuate retiringCompleted");
  expect((await pool("successor")).volumes).toBe(1);

  await api.call("volume_delete", { volume: "ledger", purge: 1 });
  for (const name of ["retiring", "successor"]) await api.call("pool_delete", { pool: name });
});

test("VM state that stays in a pool is shown, and moved with a button", async ({
  page,
  ui,
  api,
}) => {
  const pools = ["former", "current"];
  for (const name of pools) await addNfsPool(api, name);
  const disks = await Promise.all(pools.map((pool) => api.createDisk(`in-${pool}`, pool)));
  await api.runVm("split", { disks });
  await api.call("vm_stop", { vm: "split" });
  await api.call("vm_disk_remove", { vm: "split", volume: "in-former" });
  await api.call("volume_delete", { volume: "in-former", purge: 1 });

  await page.goto("/pools");
  await expect(ui.row("former")).toContainText("Has VM state");
  await page.goto("/vms/split");
  await ui.button("Move VM state").click();
  await ui.submit("Move");
  await expect(ui.card("Notifications")).toContainText("Completed");
  await api.call("pool_delete", { pool: "former" });

  await api.call("vm_delete", { vm: "split", purge: 1 });
  await api.call("volume_delete", { volume: "in-current", purge: 1 });
  await api.call("pool_delete", { pool: "current" });
});
