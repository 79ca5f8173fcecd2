import { expect, test as base } from "../support/fixtures";
import { backUp, Bucket, PASSPHRASE } from "../support/s3";

const DAY = 86_400_000;

const test = base.extend<{ bucket: Bucket }>({
  async bucket({}, use) {
    const bucket = new Bucket();
    await bucket.listen();
    await use(bucket);
    bucket.close();
  },
});

// No other file has these flags, so the cluster has only these tests' backups.
test.use({ clusterFlags: "--hosts 2 --vms 0" });

test("an S3 target gets object lock and bandwidth limits", async ({ page, ui, api, bucket }) => {
  await page.goto("/backups/targets");
  await ui.button("Add target").click();
  await ui.fill({
    Name: "cloud",
    S3: true,
    Endpoint: bucket.endpoint,
    Bucket: "vms",
    "Access key": "id",
    "Secret key": "secret",
    "Object lock (days)": "30",
    "Upload limit (MiB/s)": "20",
    Passphrase: PASSPHRASE,
    "Confirm passphrase": PASSPHRASE,
  });
  await expect(ui.dialog).toContainText(/Locks cannot be shortened.*at least 30 more days/);
  await ui.expectAccessible();
  await ui.submit("Add");
  await expect(ui.row("cloud")).toContainText(/Ready.*Object lock: 30 days.*Upload: 20 MiB\/s/);
  await expect(page.getByText("The bucket keeps deleted files")).toBeVisible();
  await ui.expectAccessible();
  expect(bucket.locks.get("config")).toBeGreaterThan(Date.now() + 29 * DAY);

  // The limits change without the secret key, and the lock only with it.
  await ui.choose("cloud", "Edit");
  await ui.expectAccessible();
  await ui.submit("Save", { "Upload limit (MiB/s)": "", "Download limit (MiB/s)": "100" });
  await expect(ui.row("cloud")).toContainText(/Object lock: 30 daysDownload: 100 MiB\/s/);

  await ui.choose("cloud", "Edit");
  await ui.fill({ "Object lock (days)": "", "Undelete (days)": "3" });
  await ui.button("Save", ui.dialog).click();
  await expect(ui.dialog.getByLabel("Secret key")).toBeFocused();
  const update = page.waitForRequest((request) => request.method() === "PATCH");
  await ui.submit("Save", { "Secret key": "secret" });
  expect((await update).postDataJSON()).toMatchObject({ undelete_days: 3 });
  await expect(ui.row("cloud")).not.toContainText("Object lock");
  expect((await api.call("backup_target_get", { target: "cloud" })).download_mib_per_second).toBe(
    100,
  );
});

test("an instantly restored VM runs before its disks are copied", async ({
  page,
  ui,
  api,
  bucket,
}) => {
  const backup = await backUp(api, bucket, "shop");
  const release = bucket.holdDiskReads();
  await page.goto("/vms/shop/backups");
  await ui.choose(backup, "Restore");
  await ui.fill({ "Instant restore": true });
  await ui.expectAccessible();
  await ui.submit("Restore");

  await ui.link("Virtual machines").click();
  await ui.link("shop-restored").click();
  const copying = page.getByText("is still being copied from its source.");
  await expect(copying).toHaveCount(2);
  await ui.button("Start").click();
  await expect.poll(async () => (await api.vm("shop-restored")).phase).toBe("running");
  await expect(copying).toHaveCount(2);
  await ui.expectAccessible();
  release();
  await expect(copying).toHaveCount(0);

  await api.call("vm_update", { vm: "shop", body: { vcpus: 2 } });
  await page.goto("/vms/shop/backups");
  await ui.choose(backup, "Restore");
  await ui.fill({ "In place": true, "Delete the replaced volumes": true });
  await expect(ui.dialog).toContainText("All changes to its disks");
  await ui.fill({ "Instant restore": true });
  await expect(ui.dialog.getByLabel("Delete the replaced volumes")).toBeDisabled();
  await expect(ui.dialog).not.toContainText("All changes to its disks");
  await ui.expectAccessible();
  await ui.submit("Restore", { "Type “shop” to confirm": "shop" });
  await expect.poll(async () => (await api.vm("shop")).vcpus).toBe(1);
  await ui.link("Volumes").click();
  await expect(ui.row("shop-root-replaced")).toContainText("Ready");
  await expect(ui.row("shop-root")).toContainText("Ready");
  await expect(ui.row("shop-data")).toContainText("Ready");
});

test("a VM is restored without its network adapters", async ({ page, ui, api, bucket }) => {
  await backUp(api, bucket, "blog");
  await api.createNetwork("office", "10.78.0.0/24");
  await api.call("vm_update", { vm: "blog", body: { nics: [{ network: "office" }] } });
  const backup = await api.call("vm_backup_create", { body: { vm: "blog", target: "blog" } });
  await page.goto("/vms/blog/backups");
  await ui.choose(backup.object.name, "Restore");
  await expect(ui.dialog).toContainText("Network for “office”");
  await ui.fill({ "Restore without network adapters": true });
  await expect(ui.dialog).not.toContainText("Network for “office”");
  // A restore in place would remove the original VM's adapters.
  await ui.fill({ "In place": true });
  await expect(ui.dialog).toContainText("Network for “office”");
  await expect(ui.dialog).not.toContainText("without network adapters");
  await ui.fill({ "New VM": true });
  await ui.submit("Restore");
  expect((await api.vm("blog-restored")).nics).toEqual([]);
});

test("one disk is restored, and attached to a running VM", async ({ page, ui, api, bucket }) => {
  const backup = await backUp(api, bucket, "mail");
  await api.runVm("rescue", { disks: [await api.createDisk("rescue-root")] });
  await page.goto("/backups");
  await ui.choose(backup, "Restore a disk");
  await ui.expectAccessible();
  await ui.submit("Restore", { Disk: "mail-data (8 MiB)" });
  const { host } = await api.vm("mail");
  const other = (await api.call("host_list")).items.find(({ id }) => id !== host)?.name ?? "";
  await ui.choose(backup, "Restore a disk");
  await ui.submit("Restore", {
    "Volume name": "elsewhere",
    "Storage pool": "Local storage of the host",
    Host: other,
  });
  await ui.link("Volumes").click();
  await expect(ui.row("mail-data-restored")).toContainText(/Ready.*8 MiB/);
  await expect(ui.row("elsewhere")).toContainText(new RegExp(`Ready.*4 MiB.*Local on ${other}`));

  const release = bucket.holdDiskReads();
  await ui.link("Backups").click();
  await ui.choose(backup, "Attach a disk to a VM");
  await ui.fill({ Disk: "mail-data (8 MiB)", VM: "mail" });
  await expect(ui.dialog).toContainText("the same UUIDs as the original");
  await ui.expectAccessible();
  await ui.submit("Attach", { VM: "rescue" });
  await page.goto("/vms/rescue/hardware");
  await expect(ui.row("mail-data-backup")).toContainText(/8 MiB.*read-only/);
  await expect(page.getByText("mail-data-backup is still being copied")).toBeVisible();
  await ui.expectAccessible();

  await ui.choose("mail-data-backup", "Detach");
  await expect(ui.dialog).toContainText("its temporary volume is deleted");
  await ui.submit("Detach");
  release();
  await expect(ui.row("mail-data-backup")).toBeHidden();
  await ui.link("Volumes").click();
  await expect(ui.row("mail-data-restored")).toBeVisible();
  await expect(ui.row("mail-data-backup")).toBeHidden();
});

// The agent of a simulated guest never answers a boot test.
test("a schedule's failed boot test is shown", async ({ page, ui, api, bucket }) => {
  await backUp(api, bucket, "wiki");
  await page.goto("/backups/schedules");
  await ui.button("Create schedule").click();
  await ui.fill({ Name: "tested", Target: "wiki", wiki: true, "Test each new backup": true });
  await expect(ui.dialog.getByLabel("Boot test timeout (seconds)")).toHaveValue("600");
  await ui.expectAccessible();
  await ui.submit("Create", { "Boot test timeout (seconds)": "5" });
  await ui.choose("tested", "Run now");

  await ui.link("Restore points").click();
  await expect(ui.row("Pending")).toContainText("wiki");
  await expect(ui.row("Failed")).toContainText(/wiki.*Ready/);
  await ui.expectAccessible();
  await ui.row("Failed").getByRole("button").first().click();
  await expect(ui.dialog).toContainText(/Boot testFailed.*did not answer within 5 s/);
  await ui.expectAccessible();
  await ui.submit("Close");
  await page.goto("/");
  await expect(ui.card("Alerts")).toContainText(/boot test/);
  await ui.expectAccessible();

  await page.goto("/backups/schedules");
  await ui.choose("tested", "Edit");
  await expect(ui.dialog.getByLabel("Boot test timeout (seconds)")).toHaveValue("5");
  await ui.submit("Save", { "Test each new backup": false });
  const { spec } = await api.call("backup_schedule_get", { schedule: "tested" });
  expect(spec.boot_test).toBeFalsy();
});
