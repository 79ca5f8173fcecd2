import { sha256 } from "../support/api";
import { expect, test } from "../support/fixtures";
import { addNfsPool } from "../support/storage";

test("a volume is created, grown, moved to a new pool and deleted", async ({ page, ui }) => {
  await page.goto("/pools");
  await ui.button("Add pool").click();
  await ui.submit("Add", { Name: "nas", Server: "127.0.0.1", Export: "/vms" });
  await expect(ui.row("nas")).toContainText("Ready");
  await ui.expectAccessible();

  await ui.link("Volumes").click();
  await ui.button("Create volume").click();
  await ui.submit("Create", {
    Name: "data",
    "Size (GiB)": "0.0625",
    "Storage pool": "Local storage of the host",
  });
  await expect(ui.row("data")).toContainText("Ready");
  await expect(ui.row("data")).toContainText("Local on");
  await ui.expectAccessible();
  await ui.choose("data", "Grow");
  await ui.submit("Grow", { "Size (GiB)": "0.125" });
  await expect(ui.row("data")).toContainText("128 MiB");
  await ui.choose("data", "Move");
  await ui.submit("Move", { "Storage pool": "nas" });
  await ui.link("nas").click();
  await ui.button("Actions for nas").click();
  await expect(ui.menuItem("Remove")).toBeDisabled();
  await page.keyboard.press("Escape");
  await ui.choose("data", "Delete");
  await ui.fill({ "Delete permanently": true });
  await expect(ui.dialog).toContainText("Volume “data” (128 MiB) would be deleted permanently.");
  await ui.submit("Delete", { "Type “data” to confirm": "data" });
  await ui.choose("nas", "Remove");
  await ui.submit("Remove");
  await expect(ui.heading("Storage pools")).toBeVisible();
  await expect(ui.row("nas")).toBeHidden();
});

test("a dropped file is hashed in pieces and uploaded with progress", async ({ page, ui, api }) => {
  const size = 9 * 1024 * 1024;
  await page.goto("/images");
  const dataTransfer = await page.evaluateHandle((length) => {
    const transfer = new DataTransfer();
    transfer.items.add(new File(["abc".repeat(length / 3)], "cloud.raw"));
    return transfer;
  }, size);
  await page.getByText("Drop an image here").dispatchEvent("drop", { dataTransfer });
  await Promise.all([
    page.waitForFunction(() => document.querySelector("[role=progressbar]")),
    ui.submit("Upload"),
  ]);
  await expect(ui.row("cloud.raw")).toContainText("Ready");
  expect((await api.call("image_get", { image: "cloud.raw" })).sha256).toBe(
    sha256(Buffer.alloc(size, "abc")),
  );
  await ui.expectAccessible();
  await ui.choose("cloud.raw", "Delete");
  await ui.submit("Delete");
  await expect(ui.row("cloud.raw")).toBeHidden();
});

test("an unusable image is reported and listed as a failed task", async ({ page, ui }) => {
  await page.goto("/images");
  await ui.button("Upload image").click();
  await ui.chooseFile("broken.qcow2", Buffer.alloc(4096));
  await ui.submit("Upload");
  await expect(ui.card("Notifications")).toContainText("Upload broken.qcow2 failed");
  await ui.link("Activity").click();
  await ui.button("Failed").click();
  await expect(ui.row("Succeeded")).toHaveCount(0);
  await ui.expectAccessible();
  await ui.button("Upload image").click();
  await expect(ui.dialog.getByRole("alert")).toBeVisible();
});

test("an LVM pool erases a used disk only with consent", async ({ page, ui, api }) => {
  const { items } = await api.call("host_disk_list", { host: "dev-2" });
  const used = String(items.find(({ disk }) => !disk.blank)?.disk.name);
  await page.goto("/hosts/dev-2/disks");
  await expect(ui.row(used)).toContainText("XFS");
  await ui.link("Storage pools").click();
  await ui.button("Add pool").click();
  await ui.fill({ Name: "fast", "LVM thin": true, Host: "dev-2", [used]: true });
  await expect(ui.dialog).toContainText("You will lose the data");
  await ui.submit("Add", { [`Erase ${used}`]: true });
  await expect(ui.row("fast")).toContainText("Ready");
});

test("Ceph and iSCSI pools are added, and a LUN is imported", async ({ page, ui }) => {
  await page.goto("/pools");
  await ui.button("Add pool").click();
  await ui.submit("Add", {
    Name: "ceph",
    "Ceph RBD": true,
    Monitors: "127.0.0.1",
    "Ceph pool": "vms",
    User: "lqx",
    Key: `AQ${"A".repeat(36)}==`,
  });
  await expect(ui.row("ceph")).toContainText("Ready");
  await ui.button("Add pool").click();
  await ui.submit("Add", {
    Name: "san",
    iSCSI: true,
    Portal: "127.0.0.1",
    "Target IQN": "iqn.2026-01.com.example:vms",
  });
  await expect(ui.row("san")).toContainText("Ready");
  await ui.link("san").click();
  await ui.button("Import").first().click();
  await ui.submit("Import", { "Volume name": "legacy" });
  await expect(ui.card("Volumes")).toContainText("legacy");
  await ui.expectAccessible();
});

test("a disk that would end a VM's failover needs consent", async ({ page, ui, api }) => {
  await addNfsPool(api, "guard");
  await api.createVm("guarded", { disks: [await api.createDisk("guarded-root", "guard")] });
  const consent = page.getByRole("alertdialog");
  await page.goto("/vms/guarded");
  await ui.editSettings();
  await ui.button("Add disk").click();
  await ui.fill({ "Size (GiB)": "0.125", "Storage pool": "Local storage of the host" });
  await ui.button("Save").click();
  await expect(consent).toContainText("VM “guarded” would no longer fail over");
  await ui.expectAccessible();
  await page.keyboard.press("Escape");
  await expect(ui.dialog.getByRole("alert")).toContainText("The change was not made.");
  expect((await api.vm("guarded")).disks).toHaveLength(1);

  await ui.button("Save").click();
  await ui.button("Accept risk", consent).click();
  await expect.poll(async () => (await api.vm("guarded")).disks).toHaveLength(2);

  // The other files share this cluster, and expect no shared pool.
  await api.call("vm_delete", { vm: "guarded", volumes: 1, purge: 1 });
  await api.call("pool_delete", { pool: "guard" });
});
