import { readFile } from "node:fs/promises";
import type { ImportSourceReport } from "~/api/generated/schema";
import type { Api } from "../support/api";
import { expect, test as base } from "../support/fixtures";
import { hasSimulator, PASSWORD, type Simulator, USER, withSimulator } from "../support/vsphere";

const test = base.extend<{ vcenter: Simulator }>({ vcenter: ({}, use) => withSimulator(use) });
test.skip(!hasSimulator, "the vSphere simulator is missing; run `make vcsim`");

const MARKUP = "<img src=x>";

function createVm(vcenter: Simulator, vm: object) {
  const hardware = { guest_id: "debian10_64Guest", cpus: 1, memory_mib: 256, efi: true };
  return vcenter("create", { vm: { ...hardware, controller: "sata", ...vm } });
}

async function addSource(api: Api, vcenter: Simulator, name: string) {
  const url = `https://127.0.0.1:${await vcenter("port")}`;
  const { fingerprint } = await api.call("import_source_probe", { body: { url } });
  return api.call("import_source_create", {
    body: { name, url, fingerprint, user: USER, password: PASSWORD },
  });
}

test("a VM is imported from vCenter, and rolled back", async ({ page, ui, api, vcenter }) => {
  const id = await createVm(vcenter, {
    name: "shop",
    powered_on: true,
    disks: [{ capacity: 8 << 20 }],
    nics: [{ kind: "vmxnet3", mac: "00:50:56:00:08:01", network: "VM Network" }],
  });
  await createVm(vcenter, { name: MARKUP, disks: [{ capacity: 1 << 20, rdm: true }] });
  await api.createNetwork("from-vcenter", "10.88.8.0/24");

  await page.goto("/imports/sources");
  await ui.button("Add source").click();
  const url = `https://127.0.0.1:${await vcenter("port")}`;
  await ui.fill({ Name: "vc", URL: url, User: USER, Password: "guess" });
  await ui.button("Check certificate").click();
  const shown = await ui.dialog.getByLabel("SHA-256 fingerprint").innerText();
  const digits = (text: unknown) => String(text).replaceAll(":", "").toLowerCase();
  expect(digits(shown)).toBe(digits(await vcenter("fingerprint")));
  await expect(ui.button("Add", ui.dialog)).toBeDisabled();
  await ui.fill({ "The fingerprint matches": true });
  await ui.button("Add", ui.dialog).click();
  await expect(ui.dialog.getByRole("alert")).toContainText("Wrong user name or password");
  await ui.expectAccessible();
  await ui.submit("Add", { Password: PASSWORD });
  await ui.link("vc").click();
  await expect(ui.row(MARKUP)).toContainText("Off");

  await ui.link("Imports").click();
  await ui.button("Create plan").click();
  await ui.step("Source", { "Plan name": "wave", Source: "vc" });
  await ui.step("VMs", { "Select all": true });
  await ui.step("Mappings", { "Network for “VM Network”": "from-vcenter" });
  await ui.step("Options", { "Instant cutover": true, "Shut down source VMs": true });
  await expect(ui.row(MARKUP)).toContainText("raw device mapping");
  await expect(ui.button("Create plan")).toBeDisabled();
  await ui.expectAccessible();
  await ui.button("Rename shop").click();
  await ui.submit("Save", { Name: "vc-shop" });
  await expect(ui.row("vc-shop")).toBeVisible();
  await ui.step("Dry run", { "Leave out the blocked VMs": true }, "Create plan");

  const row = ui.row("vc-shop");
  await expect(row).toContainText("Pending");
  await vcenter("faults", { faults: { hold_reads: true } });
  await ui.button("Cut over").click();
  await ui.submit("Cut over");
  await expect(row).toContainText("Copying");
  await ui.expectAccessible();
  await ui.link("vc-shop").click();
  await expect(page.getByText("is still being copied from its source")).toBeVisible();
  await expect(page.getByText("This VM still needs its source.")).toBeVisible();
  await page.goBack();
  await vcenter("faults", { faults: {} });
  await expect(row).toContainText("Done");
  await expect(row).toContainText("100% of 8 MiB");
  expect(await vcenter("is_on", { id })).toBe(false);

  await ui.choose("vc-shop", "Roll back");
  await ui.submit("Roll back", {
    "Delete the imported VMs": true,
    "Type “wave” to confirm": "wave",
  });
  await expect(row).toContainText("Rolled back");
  expect(await vcenter("is_on", { id })).toBe(true);
  await expect.poll(async () => (await api.call("import_snapshot_list")).items).toEqual([]);
  await ui.choose("wave", "Delete");
  await ui.submit("Delete");
  await expect(page.getByText("No plans yet")).toBeVisible();
  await api.call("network_delete", { network: "from-vcenter" });
});

test("a VM is copied while it runs, and then cut over", async ({ page, ui, api, vcenter }) => {
  // On VMFS, a running VM would lock its deltas.
  await vcenter("add_datastore", { name: "nas", filesystem: "nfs" });
  const front = await vcenter("add_port_group", { name: "App" });
  const back = await vcenter("add_port_group", { name: "App" });
  const id = await createVm(vcenter, {
    name: "vc-db",
    powered_on: true,
    disks: [{ datastore: "nas", capacity: 8 << 20 }],
    nics: [
      { kind: "vmxnet3", mac: "00:50:56:00:09:01", network: front },
      { kind: "vmxnet3", mac: "00:50:56:00:09:02", network: back },
    ],
  });
  await api.createNetwork("warm-front", "10.88.9.0/24");
  await api.createNetwork("warm-back", "10.88.10.0/24");
  await addSource(api, vcenter, "vc-warm");

  await page.goto("/imports/create");
  await ui.step("Source", { "Plan name": "night", Source: "vc-warm" });
  await ui.step("VMs", { "Select vc-db": true });
  await ui.step("Mappings", {
    [`Network for “App” (${front})`]: "warm-front",
    [`Network for “App” (${back})`]: "warm-back",
  });
  await expect(page.getByRole("radio", { name: "Copy first" })).toBeChecked();
  await page.getByRole("radio", { name: "Warm copy (recommended)" }).check();
  await ui.step("Options", { "Sync interval (minutes)": "30" });
  await expect(page.getByText("The plan cannot shut down 1 running VM.")).toBeVisible();
  await ui.step("Dry run", {}, "Create plan");
  await ui.choose("night", "Edit options");
  await expect(ui.dialog.getByLabel("Sync interval (minutes)")).toHaveValue("30");
  await ui.submit("Save", { "Shut down source VMs": true, "Clock time zone": "Asia/Tokyo" });
  await ui.choose("night", "Edit mappings");
  await ui.submit("Save", { "Anti-spoofing": "On" });
  const plan = await api.call("import_plan_get", { plan: "night" });
  expect([plan.time_zone, plan.anti_spoofing ?? true]).toEqual(["Asia/Tokyo", true]);

  const row = ui.row("vc-db");
  await expect(ui.button("Cut over")).toBeDisabled();
  await vcenter("faults", { faults: { hold_reads: true } });
  await ui.button("Start copy").click();
  await ui.submit("Start copy");
  await expect(row).toContainText("Initial copy");
  await ui.link("1 snapshot").click();
  await expect(row).toContainText("In use");
  await ui.expectAccessible();
  await row.getByRole("button").click();
  await expect(ui.menuItem("Abandon")).toBeDisabled();
  await page.goto("/vms?q=vc-db");
  await expect(row).toContainText("Needs source");
  expect(new Set((await api.vm("vc-db")).nics.map(({ network }) => network)).size).toBe(2);

  await vcenter("write_random", { id, disk: 0, offset: 0, length: 1 << 20 });
  await vcenter("faults", { faults: {} });
  await page.goto("/imports/plans/night");
  await expect(row).toContainText("Ready", { timeout: 60_000 });
  await ui.choose("vc-db", "Details");
  await expect(ui.dialog).toContainText(/Completed passes\s*[2-8]/);
  await expect(ui.dialog).toContainText(/Expected downtime\s*\d+ min/);
  await ui.button("Close", ui.dialog).click();

  await ui.button("Cut over").click();
  await ui.fill({ "At a scheduled time": true, "Earliest start": "2020-01-01T02:00" });
  await ui.button("Schedule", ui.dialog).click();
  await expect(ui.dialog.getByRole("alert")).toHaveText("Choose a time in the future.");
  await ui.expectAccessible();
  await ui.submit("Schedule", { "Earliest start": "2100-01-01T02:00" });
  await expect(row).toContainText("Jan 1, 2100, 2:00");
  await ui.button("Cancel cutover").click();
  await ui.submit("Cancel cutover");
  await expect(row).not.toContainText("Jan 1, 2100");
  expect(await vcenter("is_on", { id })).toBe(true);

  await ui.button("Cut over").click();
  await ui.submit("Cut over");
  await expect(row).toContainText("Done", { timeout: 60_000 });
  expect(await vcenter("is_on", { id })).toBe(false);
  await expect(ui.card("Summary")).not.toContainText("snapshot");
  expect(await vcenter("snapshots", { id })).toEqual([]);
  await page.goto("/vms?q=vc-db");
  await expect(row).toContainText("Running");
  await expect(row).not.toContainText("Needs source");

  await page.goto("/imports/plans/night");
  await ui.choose("vc-db", "Roll back");
  await ui.submit("Roll back", {
    "Delete the imported VMs": true,
    "Type “night” to confirm": "night",
  });
  await expect(row).toContainText("Rolled back");
  await api.call("import_plan_delete", { plan: "night" });
  for (const network of ["warm-front", "warm-back"]) await api.call("network_delete", { network });
});

test("a snapshot that cannot be removed is abandoned", async ({ page, ui, api, vcenter }) => {
  await vcenter("add_datastore", { name: "nas", filesystem: "nfs" });
  const disks = [{ datastore: "nas", capacity: 1 << 20 }];
  await createVm(vcenter, { name: "vc-files", powered_on: true, disks });
  const source = await addSource(api, vcenter, "vc-gone");
  await api.call("import_plan_create", {
    body: {
      name: "gone",
      source: source.id,
      mode: "warm",
      selection: { vms: ["vc-files"] },
      mappings: { local: true },
    },
  });
  await vcenter("faults", { faults: { hold_reads: true } });
  await page.goto("/imports/plans/gone");
  await ui.button("Start copy").click();
  await ui.submit("Start copy");
  await ui.link("1 snapshot").click();
  const row = ui.row("vc-files");
  await expect(row).toContainText("In use");

  await vcenter("faults", { faults: { hold_reads: true, outage: true } });
  await page.goBack();
  await ui.button("Roll back").click();
  await expect(ui.dialog).toContainText("The warm copy of vc-files");
  await ui.submit("Roll back", { "Type “gone” to confirm": "gone" });
  await expect(row).toContainText("Rolled back");
  await ui.link("1 snapshot").click();
  await expect(row).toContainText("Not removed", { timeout: 60_000 });
  await row.getByRole("button").click();
  await ui.menuItem("Abandon").click();
  await ui.submit("Abandon");
  await expect(row).toBeHidden();
  await api.call("import_plan_delete", { plan: "gone" });
});

test("a source check finds a missing privilege", async ({ page, ui, api, vcenter }) => {
  await vcenter("add_datastore", { name: "nas", filesystem: "nfs" });
  await createVm(vcenter, { name: "idle", disks: [{ datastore: "nas", capacity: 8 << 20 }] });
  await vcenter("faults", { faults: { withheld_privileges: ["VApp.Export"] } });
  const source = await addSource(api, vcenter, "vc-check");

  await page.goto(`/imports/sources/${source.id}`);
  await ui.button("Check").click();
  await ui.submit("Run check", { "Read per datastore (MiB)": "4" });
  await expect(ui.row("VApp.Export")).toContainText("Missing on");
  await expect(ui.row("Datastore.Browse")).toContainText("Granted");
  await expect(ui.card("Datastores").getByRole("row", { name: "nas" })).toContainText("B/s");
  await ui.expectAccessible();

  const [download] = await Promise.all([
    page.waitForEvent("download"),
    ui.button("Download report").click(),
  ]);
  const text = await readFile(await download.path(), "utf8");
  const { datastores } = JSON.parse(text) as ImportSourceReport;
  expect(datastores.find(({ name }) => name === "nas")?.read_bytes).toBeGreaterThan(0);
  for (const secret of [PASSWORD, USER, source.url]) expect(text).not.toContain(secret);
});
