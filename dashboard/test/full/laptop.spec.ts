import { expect, test } from "../support/fixtures";

test.use({ clusterFlags: "--hosts=2 --vms=0", viewport: { width: 1280, height: 720 } });

test("a laptop shows the whole labels of the main tables", async ({ page, ui, api }) => {
  // A second project adds a column.
  await api.call("project_create", { body: { name: "shop" } });
  await api.createVm("web", { disks: [await api.createDisk("web-root")] });
  await api.call("vm_snapshot_take", { vm: "web", body: { name: "before" } });
  await page.goto("/vms/web/snapshots");
  await ui.choose("before", "Revert");
  await ui.submit("Revert");

  for (const [path, ...texts] of [
    ["/", "Revert VM to snapshot", "Not known yet"],
    ["/hosts", "Memory reserved", "in 24 hours"],
  ] as const) {
    await page.goto(path);
    for (const text of texts) await expect(ui.row(text).first()).toBeVisible();
    expect.soft(await ui.cutCells(), path).toEqual([]);
  }
});

test("a laptop shows whole tags, SCSI addresses and findings", async ({ page, ui, api }) => {
  const disks = [
    { ...(await api.createDisk("erp-root")), bus: "pvscsi" as const, read_only: true },
  ];
  await api.runVm("erp", { disks, tags: ["env:production", "team:finance"] });
  for (const [path, text] of Object.entries({
    "/vms": "erp",
    "/vms?risk=no_ha": "erp",
    "/vms/erp/hardware": "erp-root",
  })) {
    await page.goto(path);
    await expect(ui.row(text)).toBeVisible();
    expect.soft(await ui.cutCells(), path).toEqual([]);
  }
});
