import { expect, test as base } from "../support/fixtures";
import { hasSimulator, PASSWORD, type Simulator, USER, withSimulator } from "../support/vsphere";

const test = base.extend<{ vcenter: Simulator }>({ vcenter: ({}, use) => withSimulator(use) });
test.skip(!hasSimulator, "the vSphere simulator is missing; run `make vcsim`");

const MARKUP = "<img src=x>";

test("a VM is imported from vCenter, and rolled back", async ({ page, ui, api, vcenter }) => {
  const hardware = { guest_id: "debian10_64Guest", cpus: 1, memory_mib: 256, efi: true };
  const create = (vm: object) =>
    vcenter("create", { vm: { ...hardware, controller: "sata", ...vm } });
  const id = await create({
    name: "shop",
    powered_on: true,
    disks: [{ capacity: 8 << 20 }],
    nics: [{ kind: "vmxnet3", mac: "00:50:56:00:08:01", network: "VM Network" }],
  });
  await create({ name: MARKUP, disks: [{ capacity: 1 << 20, rdm: true }] });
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
  await ui.choose("wave", "Delete");
  await ui.submit("Delete");
  await expect(page.getByText("No plans yet")).toBeVisible();
  await api.call("network_delete", { network: "from-vcenter" });
});
