import type { Page } from "@playwright/test";
import { expect, test } from "../support/fixtures";
import type { Ui } from "../support/ui";

const KEY =
  "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcH laptop";
const PASSWORD = "correct horse";

test.use({ clusterFlags: "--vms 0 --hosts 1", viewport: { width: 1280, height: 720 } });

const field = (ui: Ui, label: string) => ui.dialog.getByLabel(label, { exact: true });

/** Saves, and waits until all that follows from it has completed. */
async function save(ui: Ui, fields = {}, button = "Save") {
  await ui.submit(button, fields);
  await expect(ui.page.getByText(/^Edit settings of .*Completed$/).last()).toBeVisible();
  await ui.page.reload();
}

/** Collects the page's requests that change something, other than dry runs. */
function recordWrites(page: Page) {
  const writes: string[] = [];
  page.on("request", (request) => {
    if (request.method() !== "GET" && !request.postData()?.includes("dry_run"))
      writes.push(request.url().split("/").at(-1) ?? "");
  });
  return writes;
}

test("a running VM is resized at its next start, twice in a row", async ({ page, ui, api }) => {
  await api.runVm("grown");
  const writes = recordWrites(page);
  await page.goto("/vms/grown");
  await ui.editSettings();
  await expect(ui.button("Save")).toBeDisabled();
  await ui.fill({ vCPUs: "4", "Memory (GiB)": "1", Notes: "larger" });
  await expect(field(ui, "vCPUs")).toHaveAccessibleDescription("1 → 4, at the next start");
  await expect(field(ui, "Notes")).toHaveAccessibleDescription("None → larger, now");
  await expect(ui.dialog).toContainText("3 changes: 1 now, 2 at the next start");
  await ui.expectAccessible();
  await ui.submit("Save");
  expect(writes).toEqual(["pending"]);
  await expect(ui.card("Pending until the next start")).toContainText("Memory512 MiB1 GiB");

  await ui.editSettings();
  await expect(field(ui, "vCPUs")).toHaveValue("4");
  await expect(field(ui, "Memory (GiB)")).toHaveAccessibleDescription(
    "0.5 GiB → 1 GiB, at the next start",
  );
  await ui.fill({ vCPUs: "1" });
  await expect(field(ui, "vCPUs")).toHaveAccessibleDescription("Discards the change to 4, now");
  await save(ui, { TPM: true }, "Save and restart");
  const vm = await api.vm("grown");
  expect(vm).toMatchObject({ vcpus: 1, memory: 1024, tpm: true, notes: "larger", generation: 2 });
  expect(vm.pending).toBeUndefined();
});

test("hot-add is used within its limit, and the limit follows", async ({ page, ui, api }) => {
  await api.runVm("plugged", { vcpus_max: 3, memory_max: 1024 });
  await page.goto("/vms/plugged");
  await ui.editSettings();
  await ui.fill({ vCPUs: "2", "Memory (GiB)": "2" });
  await expect(field(ui, "vCPUs")).toHaveAccessibleDescription("1 → 2, now");
  await expect(field(ui, "Memory hot-add limit (GiB)")).toHaveValue("2");
  await save(ui);
  expect(await api.vm("plugged")).toMatchObject({ vcpus: 2, memory: 512 });

  // This size is valid only with the pending limit.
  await ui.editSettings();
  await ui.fill({ "Memory (GiB)": "1.5", vCPUs: "3", "Resize at the next start": true });
  await save(ui, { "vCPU hot-add limit": "" });
  const vm = await api.vm("plugged");
  expect(vm.vcpus).toBe(2);
  expect(vm.pending).toEqual({ vcpus: 3, vcpus_max: null, memory: 1536, memory_max: 2048 });
});

test("devices change now and later, and the rest is kept", async ({ page, ui, api }) => {
  await api.createNetwork("kept", "10.61.0.0/24");
  const [mac, limits] = ["02:00:00:00:61:01", { bytes_per_second: 1 << 20, bytes_burst: 1 << 22 }];
  const before = await api.runVm("devices", {
    vsock: true,
    migration_downtime_ms: 250,
    disks: [{ ...(await api.createDisk("devices-root")), queues: 2, limits }],
    nics: [{ network: "kept", mac, limits: { receive: { bytes_per_second: 1 << 20 } } }],
    cloud_init: { ssh_keys: [KEY], user_data: "#cloud-config\n" },
  });
  const { nics, cloud_init } = await api.vm(before.id);
  await page.goto("/vms/devices/hardware");
  await ui.button("Edit", ui.card("Disks")).click();
  await ui.fill({ Bus: "SCSI", IOPS: "500" }, await ui.device("devices-root"));
  await ui.fill({ Connected: false, Model: "VMware VMXNET3" }, await ui.device(mac));
  await ui.button("Add disk").click();
  await ui.fill({ "Size (GiB)": "0.125", "First boot device": "New disk 1" });
  await expect(ui.dialog).toContainText("6 changes: 3 now, 3 at the next start");
  const writes = recordWrites(page);
  await save(ui);
  expect(writes).toEqual(["volumes", "apply"]);
  expect(await api.vm("devices")).toMatchObject({
    generation: 1,
    disks: [{ limits: { ...limits, operations_per_second: 500 } }, {}],
    nics: [{ disconnected: true }],
  });

  await ui.editSettings();
  await expect(await ui.device("devices-root")).toContainText("VirtIO → SCSI, at the next start");
  await expect(await ui.device(mac)).toContainText("VirtIO → VMware VMXNET3, at the next start");
  await save(ui, { Connected: true }, "Save and restart");
  const after = await api.vm("devices");
  expect(after).toMatchObject({
    vsock: true,
    migration_downtime_ms: 250,
    cloud_init,
    boot: { firmware: { order: [{ disk: 1 }] } },
    disks: [{ bus: "scsi", queues: 2 }, {}],
  });
  expect(after.nics).toEqual([{ ...nics[0], model: "vmxnet3" }]);
});

test("only the chosen devices are detached, and volumes are kept", async ({ page, ui, api }) => {
  await api.createNetwork("swapped", "10.62.0.0/24");
  const mac = "02:00:00:00:62:01";
  const disks = [await api.createDisk("old-data"), await api.createDisk("system")];
  const before = await api.runVm("swapped", {
    disks,
    nics: [{ network: "swapped", mac }],
    boot: { firmware: { order: [{ disk: 1 }] } },
  });
  await page.goto("/vms/swapped");
  await ui.editSettings();
  const system = await ui.device("system");
  await ui.button("Detach", system).click();
  await ui.button("Keep", system).click();
  await ui.button("Detach", await ui.device("old-data")).click();
  await ui.button("Remove", await ui.device(mac)).click();
  await ui.button("Add adapter").click();
  await expect(ui.dialog).toContainText(/must restart to detach volume “old-data”.*keeps running/);
  await expect(ui.button("Save")).toBeDisabled();

  await save(ui, {}, "Save and restart");
  const after = await api.vm("swapped");
  expect(after).toMatchObject({
    phase: "running",
    disks: [before.disks[1]],
    boot: { firmware: { order: [{ disk: 0 }] } },
    nics: [{ mac: expect.stringMatching(/^52:4c:51/), security: { anti_spoofing: true } }],
  });
  expect((await api.call("volume_get", { volume: "old-data" })).phase).toBe("ready");
});

test("a disk without a slot is refused, and leaves no volume", async ({ page, ui, api }) => {
  await api.runVm("full");
  for (const name of "abcd")
    await api.call("vm_disk_add", { vm: "full", body: await api.createDisk(`slot-${name}`) });
  await page.goto("/vms/full");
  await ui.editSettings();
  await ui.button("Add disk").click();
  await ui.fill({ "Size (GiB)": "0.125" });
  await ui.button("Save").click();
  await expect(ui.dialog).toContainText(/must restart to attach.*keeps running/);
  expect((await api.vm("full")).generation).toBe(1);
  expect((await api.call("volume_list", { search: "full-disk" })).items).toEqual([]);
  await save(ui, {}, "Save and restart");
  expect((await api.vm("full")).disks).toHaveLength(5);
});

test("another user's change is noticed and kept", async ({ page, ui, api }) => {
  await api.createVm("shared", { disks: [await api.createDisk("shared-root")] });
  await page.goto("/vms/shared/hardware");
  await ui.editSettings();
  await ui.fill({ IOPS: "100" }, await ui.device("shared-root"));
  // A change of state is no conflict.
  await api.call("vm_start", { vm: "shared" });
  await expect(ui.button("Save and restart")).toBeEnabled();

  await api.call("vm_disk_add", { vm: "shared", body: await api.createDisk("theirs") });
  await expect(ui.dialog).toContainText("changed while you were editing");
  await expect(ui.button("Save")).toBeDisabled();
  await ui.button("Continue").click();

  // This change arrives between the last dry run and the request.
  await page.route("**/apply", async (route) => {
    if (route.request().postData()?.includes("dry_run")) return route.continue();
    await api.call("vm_disk_add", { vm: "shared", body: await api.createDisk("late") });
    await route.continue();
  });
  await ui.button("Save").click();
  await expect(ui.dialog.getByRole("alert")).toContainText(/changed/);
  await page.unrouteAll({ behavior: "wait" });
  await ui.button("Continue").click();
  await save(ui);
  expect((await api.vm("shared")).disks).toMatchObject([
    { limits: { operations_per_second: 100 } },
    {},
    {},
  ]);
});

test("a suspended VM stores its new size", async ({ page, ui, api }) => {
  await api.runVm("asleep", { memory: 64, vcpus_max: 2 });
  await api.call("vm_suspend", { vm: "asleep" });
  await page.goto("/vms");
  await ui.choose("asleep", "Edit settings");
  await ui.fill({ vCPUs: "2" });
  await expect(ui.button("Save and restart")).toBeDisabled();
  await save(ui);
  expect(await api.vm("asleep")).toMatchObject({ phase: "suspended", pending: { vcpus: 2 } });
});

test("a VM from a disk image gets a login", async ({ page, ui, api }) => {
  await api.uploadImage("cloud.raw", "disk", Buffer.alloc(1 << 20, 1));
  await page.goto("/create-vm");
  await ui.step("General", { Name: "cloudy" });
  await ui.step("Boot source", { "Copy a disk image": true, "Disk image": "cloud.raw" });
  await ui.step("Compute", { "Memory (GiB)": "0.125" });
  await ui.step("Disk and network", { "Disk size (GiB)": "0.125", Network: "No network" });
  await expect(ui.button("Next")).toHaveAccessibleDescription(/Enter an SSH key/);
  await ui.fill({ "User name": "ops", "SSH public keys": KEY, "User data": "#!/bin/sh" }, page);
  await expect(ui.button("Next")).toHaveAccessibleDescription(/define the user in the user data/);
  await ui.expectAccessible();
  await ui.step("Login", { "User data": "#cloud-config\npackages: [git]\n" });
  const request = page.waitForRequest((it) => it.method() === "POST" && it.url().endsWith("/vms"));
  await ui.step("Review", {}, "Create VM");
  expect((await request).postDataJSON().cloud_init.user_data).toBe(
    '#cloud-config\npackages: [git]\nuser:\n  name: "ops"\n',
  );
  await expect(ui.card("Display console")).toContainText("Connected");
  expect((await api.vm("cloudy")).cloud_init).toMatchObject({
    ssh_keys: [KEY],
    has_user_data: true,
  });
});

test("a member who may only configure one VM can use the sheet", async ({
  page,
  context,
  ui,
  api,
}) => {
  await api.createNetwork("unseen", "10.63.0.0/24");
  const mac = "02:00:00:00:63:01";
  const disks = [await api.createDisk("lent-root")];
  await api.runVm("lent", { disks, nics: [{ network: "unseen", mac }] });
  await api.call("user_create", { body: { name: "kim", password: PASSWORD, role: "none" } });
  await api.call("role_create", { body: { name: "tuner", actions: ["view", "vm_configure"] } });
  await api.call("grant_create", {
    body: { role: "tuner", subject_kind: "user", subject: "kim", scope_kind: "vm", scope: "lent" },
  });
  await context.clearCookies();
  await page.goto("/vms/lent");
  await ui.signIn("kim", PASSWORD);
  await ui.editSettings();
  await ui.fill({ vCPUs: "2", Connected: false });
  await ui.fill({ IOPS: "50" }, await ui.device("#0"));
  await expect(ui.button("Save and restart")).toHaveAccessibleDescription(/VM power/);
  await save(ui);
  expect(await api.vm("lent")).toMatchObject({
    pending: { vcpus: 2 },
    nics: [{ disconnected: true }],
    disks: [{ limits: { operations_per_second: 50 } }],
  });
});

test("the identity of a VM and of its NIC is set and cleared", async ({ page, ui, api }) => {
  await api.createNetwork("known", "10.49.0.0/24");
  await api.createVm("known", { memory: 64, nics: [{ network: "known" }] });
  await page.goto("/vms/known/hardware");
  await ui.editSettings();
  await ui.dialog.getByText("More settings").click();
  await save(ui, {
    "Cores per socket": "1",
    "Serial number": "S-1",
    "SMBIOS strings": "sys_vendor=Example, Inc.\nproduct_name=a=b",
    "ACPI index": "2",
  });
  expect(await api.vm("known")).toMatchObject({
    cores_per_socket: 1,
    serial: "S-1",
    smbios: { sys_vendor: "Example, Inc.", product_name: "a=b" },
    nics: [{ acpi_index: 2 }],
  });
  await ui.editSettings();
  await ui.dialog.getByText("More settings").click();
  await save(ui, { "Cores per socket": "", "SMBIOS strings": "", "ACPI index": "" });
  const { cores_per_socket, smbios, nics } = await api.vm("known");
  expect([cores_per_socket, smbios, nics[0]?.acpi_index].filter(Boolean)).toEqual([]);
});

test("guestinfo is set and removed, and its value is never shown", async ({ page, ui, api }) => {
  await api.createVm("tooled", { memory: 64, vmware_tools: true });
  await page.goto("/vms/tooled/hardware");
  await page.getByRole("button", { name: "Set value" }).click();
  await ui.submit("Save", { Key: "guestinfo.Metadata", Value: "hunter2" });
  await expect(page.getByText("guestinfo.metadata", { exact: true })).toBeVisible();
  await expect(page.getByText("hunter2")).toHaveCount(0);
  await page.getByRole("button", { name: /^Remove/ }).click();
  await ui.dialog.getByRole("button", { name: /^Remove/ }).click();
  await expect(page.getByText("This VM has no guestinfo.")).toBeVisible();
});
