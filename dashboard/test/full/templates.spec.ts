import { expect, test } from "../support/fixtures";

const KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcH";

test("a VM is converted to a template and deployed with cloud-init", async ({ page, ui, api }) => {
  await api.createNetwork("tpl-net", "10.91.0.0/24");
  const disks = [await api.createDisk("golden-root")];
  await api.createVm("golden", { memory: 64, disks, nics: [{ network: "tpl-net" }] });
  await page.goto("/vms/golden");
  await ui.choose("golden", "Convert to template");
  await ui.submit("Convert", { "Keep the VM": false });
  await expect(ui.row("golden")).toContainText("Ready");
  await expect
    .poll(async () => (await api.call("volume_list")).items.map(({ name }) => name))
    .not.toContain("golden-root");
  await ui.expectAccessible();

  await ui.choose("golden", "Deploy");
  await ui.fill({ "SSH public keys": "-----BEGIN OPENSSH PRIVATE KEY-----" });
  await expect(ui.button("Deploy", ui.dialog)).toBeDisabled();
  await ui.dialog.getByLabel("Load user data from a file").setInputFiles({
    name: "user.yaml",
    mimeType: "text/plain",
    buffer: Buffer.from("\ufeff#cloud-config\r\nlocale: false\r\n", "utf16le"),
  });
  await expect(ui.dialog.getByLabel("User data", { exact: true })).toHaveValue(/^#cloud-config/);
  await ui.expectAccessible();
  await ui.submit("Deploy", {
    Name: "shop",
    "Number of VMs": "2",
    "SSH public keys": KEY,
    "IP address": "10.91.0.200/24",
    Gateway: "10.91.0.1",
  });
  await expect(ui.row("shop-1")).toContainText("Running");
  await expect(ui.row("shop-2")).toContainText("Running");

  await page.goto("/vms/shop-2/hardware");
  await expect(ui.card("cloud-init")).toContainText("10.91.0.201/24");
  await ui.button("Configure", ui.card("cloud-init")).click();
  await ui.fill({ "Host name": "checkout" });
  await ui.button("Save", ui.dialog).click();
  const consent = page.getByRole("alertdialog");
  await expect(consent).toContainText("would run the unchanged user data");
  await ui.button("Accept risk", consent).click();
  await expect(ui.card("cloud-init")).toContainText("checkout");
  expect((await api.vm("shop-2")).cloud_init).toMatchObject({
    ssh_keys: [KEY],
    has_user_data: true,
    interfaces: [{ address: "10.91.0.201/24", gateway: "10.91.0.1" }],
  });

  await ui.link("Templates").click();
  await ui.choose("golden", "Rename");
  await ui.submit("Save", { Name: "shop base" });
  await ui.button("Create template").click();
  await ui.submit("Create", { Name: "second", "Disk image": "golden-disk0" });
  await ui.choose("shop base", "Delete");
  await ui.submit("Delete");
  await expect(ui.row("shop base")).toBeHidden();
  await expect(ui.row("second")).toContainText("20 GiB");
  for (const vm of ["shop-1", "shop-2"]) {
    await api.call("vm_kill", { vm });
    await api.call("vm_delete", { vm });
  }
});

test("a Windows template is deployed with an answer file", async ({ page, ui, api }) => {
  await api.createNetwork("win-net", "10.92.0.0/24");
  const disks = [await api.createDisk("win-root")];
  const nics = [{ network: "win-net" }];
  await api.createVm("win-base", { os: "windows10", memory: 64, disks, nics });
  await page.goto("/vms/win-base");
  await ui.choose("win-base", "Convert to template");
  await ui.submit("Convert", { "Keep the VM": false });
  await expect(ui.row("win-base")).toContainText("Ready");

  await ui.choose("win-base", "Deploy");
  await ui.fill({ "Domain to join": "example.org" });
  await ui.expectAccessible();
  await ui.submit("Deploy", {
    Name: "desk",
    "Administrator password": "local secret",
    "Clock time zone": "Asia/Tokyo",
    "Domain user": "join",
    "Domain password": "domain secret",
  });
  await expect(ui.row("desk")).toContainText("Running");

  await page.goto("/vms/desk/hardware");
  await expect(ui.card("Windows setup")).toContainText("Tokyo Standard Time");
  await ui.button("Delete", ui.card("Windows setup")).click();
  await ui.submit("Delete", {});
  await expect(ui.card("Windows setup")).toContainText("Deleted");
  await api.call("vm_kill", { vm: "desk" });
  await api.call("vm_delete", { vm: "desk" });
});

test("a deployment on another network keeps the other adapters", async ({ page, ui, api }) => {
  const network = async (name: string, subnet: string) =>
    (await api.createNetwork(name, subnet)).object.id;
  const front = await network("dual-front", "10.93.0.0/24");
  const back = await network("dual-back", "10.94.0.0/24");
  const dmz = await network("dual-dmz", "10.95.0.0/24");
  const disks = [await api.createDisk("dual-root")];
  await api.createVm("dual", { memory: 64, disks, nics: [{ network: front }, { network: back }] });
  await api.call("template_create", { body: { name: "dual", vm: "dual" } });
  await page.goto("/templates");
  await ui.choose("dual", "Deploy");
  await ui.submit("Deploy", {
    Name: "edge",
    "Network of adapter 1": "dual-dmz",
    "Power on": false,
  });
  expect((await api.vm("edge")).nics).toMatchObject([{ network: dmz }, { network: back }]);
});
