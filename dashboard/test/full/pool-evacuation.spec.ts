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

  await api.call("volume_delete", { volume: "ledger" });
  for (const name of ["retiring", "successor"]) await api.call("pool_delete", { pool: name });
});
