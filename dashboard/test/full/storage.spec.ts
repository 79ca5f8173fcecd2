import { readFile, writeFile } from "node:fs/promises";
import type { Api } from "../support/api";
import { iso } from "../support/files";
import { expect, test } from "../support/fixtures";
import { addNfsPool, measured, MIB } from "../support/storage";

// The pool changes what forms propose, so these tests have their own cluster.
test.use({ clusterFlags: "--hosts=3" });
test.beforeAll(({ api }) => addNfsPool(api, "filer"));

const poolOf = async (api: Api, volume: string) => (await api.call("volume_get", { volume })).pool;
const filer = async (api: Api) => (await api.call("pool_get", { pool: "filer" })).id;

test("a Windows Server VM made with the defaults is connected and protected", async ({
  page,
  ui,
  api,
}) => {
  await api.uploadImage("server-2025.iso", "iso", iso());
  await api.createNetwork("lab", "10.31.0.0/24");
  await api.createNetwork("office", "10.32.0.0/24");
  await api.createVm("neighbor", { nics: [{ network: "office" }] });
  // The default disk need not fit on the machine that runs this test.
  await api.call("pool_overcommit_set", { pool: "filer", body: { percent: 10_000 } });

  await page.goto("/create-vm");
  await ui.step("General", { Name: "dc-01", "Guest OS": "Windows Server" });
  await ui.step("Boot source", { ISO: "server-2025.iso" });
  await ui.step("Compute");
  await expect(ui.card("Disk and network")).toContainText(/available. Allows failover/);
  await ui.expectAccessible();
  await ui.step("Disk and network");
  await expect(ui.card("Review")).toContainText(/64 GiB on filer.*office/);
  await ui.step("Review", {}, "Create VM");
  await expect(ui.card("Display console")).toContainText("Connected");
  await ui.link("Summary").click();
  await expect(ui.card("Availability")).toContainText("HA protectionActive");
  await expect(ui.card("Details")).toContainText("64 GiB provisioned");

  for (const [action, timeout, fields] of [
    ["Reboot", "120", { "Force a reset": true, "Timeout (minutes)": "2" }],
    ["Shut down", null, {}],
  ] as const) {
    await expect(page.getByText("Running", { exact: true })).toBeVisible();
    if (action === "Reboot") await ui.choose("dc-01", action);
    else await ui.button(action).click();
    const sent = page.waitForRequest(/\/(stop|reboot)/);
    await ui.submit(action, fields);
    expect(new URL((await sent).url()).searchParams.get("timeout")).toBe(timeout);
    await expect(ui.card("Notifications")).toContainText(`${action} dc-01Completed`);
  }
  await ui.choose("dc-01", "Delete");
  await ui.submit("Delete", {
    "Also delete": true,
    "Delete permanently": true,
    "Type “dc-01” to confirm": "dc-01",
  });
  await expect.poll(async () => (await measured(api, "filer")).provisioned_bytes).toBe(0);
  await api.call("pool_overcommit_set", { pool: "filer", body: {} });
});

test("local storage shows its contents, refuses too much and can be made thin", async ({
  page,
  ui,
  api,
}) => {
  await api.uploadImage("seed", "disk", Buffer.alloc(8 * MIB, 1));
  await api.call("volume_create", {
    body: { name: "seeded", size: 1024, local: true, host: "dev-2", from_image: "seed" },
  });
  await api.createVm("homebound", { disks: [{ volume: "seeded" }] });
  const tooMuch = String(Math.ceil((await measured(api, "dev-2")).total_bytes / MIB / 1024) + 1);

  await page.goto("/pools");
  await expect(ui.row("dev-2")).toContainText("1 GiB (");
  await expect(ui.row("filer").getByRole("meter")).toBeVisible();
  await ui.expectAccessible();
  await ui.link("dev-2").click();
  await expect(ui.card("Space")).toContainText(/Provisioned1 GiB.*Reserved in full/);
  await expect(ui.row("seeded")).toContainText(/1 GiB8(\.\d)? MiBhomebound/);
  await ui.expectAccessible();

  await ui.choose("seeded", "Grow");
  await ui.fill({ "Size (GiB)": tooMuch });
  await ui.button("Grow", ui.dialog).click();
  await expect(ui.dialog.getByRole("alert")).toContainText(
    /dev-2” has [\d.]+ .iB available, but [\d.]+ .iB is required/,
  );
  await ui.button("Cancel").click();
  await ui.button("Set provisioning").click();
  await ui.expectAccessible();
  await ui.submit("Save", { Thin: true, "Overcommit limit (%)": "400" });
  await expect(ui.card("Space")).toContainText("Thin, up to 400%");
  await ui.choose("seeded", "Grow");
  await ui.submit("Grow", { "Size (GiB)": tooMuch });
  await expect(ui.card("Space")).toContainText(/Provisioned[^(]*\(1\d\d%\)/);

  await ui.link("homebound").click();
  await expect(ui.card("Availability")).toContainText(/Not protected.*volume “seeded”/);
  await expect(ui.card("Availability")).toContainText("After a host failureWait for the host");
  await api.call("vm_delete", { vm: "homebound", volumes: 1, purge: 1 });
  await api.call("host_overcommit_set", { host: "dev-2", body: {} });
});

test("disks are added to the VM's pool and grown while it runs", async ({ page, ui, api }) => {
  await api.runVm("db", { disks: [await api.createDisk("db-root", "filer")] });
  await page.goto("/vms/db/hardware");
  await ui.button("Edit", ui.card("Disks")).click();
  await ui.button("Add disk").click();
  await ui.submit("Save", { "Size (GiB)": "0.125" });
  await expect(ui.row("db-disk0")).toContainText("filer");

  await api.call("vm_snapshot_take", { vm: "db", body: { name: "small" } });
  await ui.choose("db-disk0", "Grow");
  await ui.submit("Grow", { "Size (GiB)": "0.25" });
  await expect(ui.row("db-disk0")).toContainText("256 MiB");
  expect(await api.vm("db")).toMatchObject({ phase: "running", leased: true });
  await ui.link("filer").click();
  await expect(ui.card("Volumes")).toContainText("db-disk0");
});

test("a running VM is reverted, then deleted with its snapshots", async ({ page, ui, api }) => {
  const before = await api.runVm("patch", { disks: [await api.createDisk("patch-root")] });
  await page.goto("/vms/patch/snapshots");
  const snapshot = (name: string) => page.getByRole("listitem", { name });
  for (const name of ["clean", "patched", "broken"]) {
    await ui.button("Take snapshot").click();
    await ui.submit("Take snapshot", { Name: name });
    await expect(snapshot(name)).toContainText("You are here");
  }
  await ui.choose("patched", "Revert");
  await expect(ui.dialog).toContainText("powered off, and then starts again");
  await ui.submit("Revert");
  await expect(snapshot("broken")).not.toContainText("You are here");
  await expect.poll(async () => (await api.vm("patch")).phase).toBe("running");
  expect((await api.vm("patch")).generation).toBeGreaterThan(before.generation);
  await ui.choose("broken", "Delete");
  await ui.submit("Delete");
  await expect(snapshot("broken")).toBeHidden();

  await api.call("vm_kill", { vm: "patch" });
  await ui.choose("patch", "Delete");
  await ui.fill({ "Delete permanently": true });
  await expect(ui.dialog).toContainText(/Snapshot “clean”.*Snapshot “patched”/);
  await ui.submit("Delete");
  await expect(ui.card("Notifications")).toContainText("Delete patchCompleted");
  const kept = await api.call("volume_get", { volume: "patch-root" });
  expect([kept.phase, kept.attached_to ?? null]).toEqual(["ready", null]);
});

test("a running VM is cloned into a pool", async ({ page, ui, api }) => {
  await api.runVm("web", { disks: [await api.createDisk("web-root")] });
  await page.goto("/vms/web");
  await ui.choose("web", "Clone");
  await expect(ui.dialog).toContainText("while the VM keeps running");
  await ui.expectAccessible();
  await ui.submit("Clone", { "Storage pool": "filer" });
  await expect(ui.card("Notifications")).toContainText("Clone webCompleted");
  await expect(ui.card("Availability")).toContainText("Active once the VM runs");
  expect(await poolOf(api, "web-clone-disk0")).toBe(await filer(api));
  await expect.poll(async () => (await api.vm("web")).snapshots ?? []).toEqual([]);
  expect((await api.vm("web")).phase).toBe("running");
});

test("five VMs are deployed from a template into the shared pool", async ({ page, ui, api }) => {
  await api.createVm("base", { memory: 64, disks: [await api.createDisk("base-root")] });
  await page.goto("/vms/base");
  await ui.choose("base", "Convert to template");
  await ui.submit("Convert");
  await expect(ui.row("base")).toContainText("Ready");
  await ui.choose("base", "Deploy");
  await ui.submit("Deploy", { Name: "node", "Number of VMs": "5" });
  await expect(ui.row("Running")).toHaveCount(5);
  for (const number of [1, 2, 3, 4, 5]) expect((await api.vm(`node-${number}`)).leased).toBe(true);
});

test("a stopped VM moves with its local disk", async ({ page, ui, api }) => {
  await api.call("volume_create", {
    body: { name: "cold-root", size: 16, local: true, host: "dev-1" },
  });
  await api.createVm("cold", { disks: [{ volume: "cold-root" }] });
  await page.goto("/vms/cold/hardware");
  await ui.button("Migrate").click();
  await ui.fill({ Destination: "dev-3" });
  await ui.button("Migrate", ui.dialog).click();
  await expect(ui.dialog).toContainText("Migration completed");
  await ui.submit("Close");
  await expect(ui.row("cold-root")).toContainText("Local on dev-3");
});

test("a restored VM returns to its pool", async ({ page, ui, api }) => {
  await api.createVm("books", { disks: [await api.createDisk("books-root", "filer")] });
  await page.goto("/backups/targets");
  await ui.button("Add target").click();
  await ui.submit("Add", {
    Name: "safe",
    Server: "127.0.0.1",
    Export: "/srv/safe",
    Passphrase: "correct horse",
    "Confirm passphrase": "correct horse",
  });
  await expect(ui.row("safe")).toContainText("Ready");
  await page.goto("/vms/books/backups");
  await ui.button("Back up now").click();
  await ui.submit("Back up", { Notes: "year end" });
  const name = (await api.call("vm_backup_list")).items[0]?.name ?? "";

  for (const [vm, choice, pool] of [
    ["books-2", "Same as the original", await filer(api)],
    ["books-3", "Local storage of the host", undefined],
  ] as const) {
    await expect(ui.row("year end")).toContainText("Ready");
    await ui.choose(name, "Restore");
    await ui.submit("Restore", { Name: vm, "Storage pool": choice });
    await expect
      .poll(async () => (await api.call("volume_get", { volume: `${vm}-disk0` })).phase)
      .toBe("ready");
    expect((await poolOf(api, `${vm}-disk0`)) ?? undefined).toBe(pool);
  }
});

test("a second firmware state is tried, and then kept", async ({ page, ui, api, cluster }) => {
  await addNfsPool(api, "old");
  const boot = await api.createDisk("vault-boot", "filer");
  const data = await api.createDisk("vault-data", "old");
  const { id } = await api.runVm("vault", { disks: [boot, data] });
  await api.call("vm_stop", { vm: "vault" });
  const original = `${cluster.dir}/exports/${await poolOf(api, "vault-data")}/firmware/${id}.vars`;
  await writeFile(original, "original");
  // A change of the pool's contents has it listed sooner.
  await api.createDisk("unrelated", "old");

  await page.goto("/");
  await ui.button("Select state").click({ timeout: 90_000 });
  await ui.expectAccessible();
  await ui.fill({ "Use the state in": "Local storage of the host" });
  await ui.button("Use this state").click();
  await expect(ui.dialog).toContainText("were found");
  await ui.submit("Use this state", { "Use the state in": "old" });
  await expect(ui.card("Alerts")).toContainText(/has others in pool .?filer/);

  await ui.button("Select state").click();
  await ui.submit("Abandon other states", { "Use the state in": "old", Abandon: true });
  await expect(ui.button("Select state")).toBeHidden();
  expect(await readFile(original, "utf8")).toBe("original");
});

test("a revert can leave out the memory or the hardware", async ({ page, ui, api }) => {
  const vm = "partial";
  await api.createVm(vm, { memory: 64, disks: [await api.createDisk("partial-root")] });
  await api.call("vm_snapshot_take", { vm, body: { name: "cold" } });
  await api.call("vm_update", { vm, body: { vcpus: 2 } });
  await api.call("vm_start", { vm });
  await api.call("vm_snapshot_take", { vm, body: { name: "warm", memory: true } });
  await page.goto(`/vms/${vm}/snapshots`);
  for (const [snapshot, option, body] of [
    ["warm", "Restore memory", { discard_memory: true }],
    ["cold", "Restore hardware", { hardware: false }],
  ] as const) {
    await ui.choose(snapshot, "Revert");
    const sent = page.waitForRequest(/\/restore$/);
    await ui.submit("Revert", { [option]: false });
    expect((await sent).postDataJSON()).toMatchObject(body);
    await expect(ui.card("Notifications")).toContainText(`Revert to ${snapshot}Completed`);
  }
  expect((await api.vm(vm)).vcpus).toBe(2);
});

test("deleting a backup schedule names the VMs that lose it", async ({ page, ui, api }) => {
  await api.createVm("nightly-db", { disks: [await api.createDisk("nightly-root")] });
  const [name, location] = ["nightly", { nfs: { server: "127.0.0.1", export: "/nightly" } }];
  await api.call("backup_target_create", { body: { name, location, passphrase: "correct horse" } });
  const timing = { daily: { hour: 2, minute: 0 } };
  await api.call("backup_schedule_create", {
    body: { name, target: name, vms: ["nightly-db"], timing },
  });
  await page.goto("/backups/schedules");
  await ui.choose(name, "Delete");
  await expect(ui.dialog).toContainText("No schedule would back up VM “nightly-db”.");
  await ui.submit("Delete");
  await expect(ui.row(name)).toBeHidden();
});
