import { expect, test } from "../support/fixtures";

test("a NAT network gets a reservation, a port forward and a VPN", async ({ page, ui }) => {
  await page.goto("/networks");
  await ui.button("Create network").click();
  await ui.fill({ Name: "lab", NAT: true, Subnet: "10.3.0.0/99" });
  await ui.button("Create").click();
  await expect(ui.dialog.getByRole("alert")).toContainText(/subnet/i);
  await ui.submit("Create", { Subnet: "10.3.0.0/24" });
  await expect(ui.row("lab")).toContainText("Ready");
  await ui.expectAccessible();

  await ui.link("lab").click();
  await ui.button("Add reservation").click();
  await ui.submit("Add", { "MAC address": "52:54:00:00:00:01", "IP address": "10.3.0.9" });
  await expect(ui.row("10.3.0.9")).toBeVisible();
  await ui.button("Add port forward").click();
  await ui.submit("Add", { Name: "ssh", "Guest address": "10.3.0.9" });
  await expect(ui.row("ssh")).toContainText("10.3.0.9:22");
  await ui.choose("ssh", "Edit");
  await ui.submit("Save", { "Guest port": "2022" });
  await expect(ui.row("ssh")).toContainText("10.3.0.9:2022");
  await ui.button("Enable VPN").click();
  await ui.submit("Save", { "Client subnet": "10.99.0.0/24" });
  await ui.button("Add client").click();
  await ui.fill({ Name: "laptop" });
  await ui.button("Add").click();
  await expect(page.getByLabel("Configuration")).toContainText("PrivateKey");
  await ui.submit("Close");
  await expect(ui.row("laptop")).toContainText("10.99.0.");
  await ui.expectAccessible();

  await ui.link("Networks").click();
  await ui.choose("lab", "Delete");
  await ui.submit("Delete");
  await expect(ui.row("lab")).toBeHidden();
});

test("a security group is created and assigned to an adapter", async ({ page, ui, api }) => {
  const mac = "52:54:00:00:00:02";
  await api.createNetwork("guarded", "10.4.0.0/24");
  await api.createNetwork("dmz", "10.5.0.0/24");
  await api.createVm("guarded", { nics: [{ network: "guarded", mac }] });
  await page.goto("/security-groups");
  await ui.button("Create security group").click();
  await ui.button("Add rule").click();
  await ui.fill({ Ports: "443", CIDR: "10.0.0.0/8" }, page.getByRole("group", { name: "rule 2" }));
  await ui.expectAccessible();
  await ui.submit("Create", { Name: "https" });
  await expect(ui.row("https")).toContainText("TCP 443 from 10.0.0.0/8");

  await page.goto("/vms/guarded/hardware");
  await ui.editSettings();
  await ui.fill({ https: true, Network: "dmz" }, await ui.device(mac));
  await ui.submit("Save");
  await expect(ui.row(mac)).toContainText(/dmz.*https/);
});

test("a router connects an overlay to a VLAN and holds a floating IP", async ({
  page,
  ui,
  api,
}) => {
  const mac = "52:54:00:00:00:03";
  await page.goto("/networks");
  await ui.button("Create network").click();
  await ui.submit("Create", { Name: "public", VLAN: "20" });
  await ui.button("Create network").click();
  await ui.submit("Create", { Name: "tenant", Overlay: true, Subnet: "10.6.0.0/24" });
  await expect(ui.row("public")).toContainText(/Ready.*VLAN 20/);
  await expect(ui.row("tenant")).toContainText("Ready");
  await api.createVm("routed", { nics: [{ network: "tenant", mac }] });

  await ui.link("Routers").click();
  await ui.button("Create router").click();
  await ui.submit("Create", {
    Name: "edge",
    tenant: true,
    "External network": "public",
    "External address/prefix": "192.0.2.50/24",
    "Next hop": "192.0.2.1",
  });
  await expect(ui.row("edge")).toContainText("192.0.2.50/24 on public");
  await ui.button("Add floating IP").click();
  await ui.submit("Save", { Address: "192.0.2.51" });
  await ui.choose("192.0.2.51", "Assign");
  await ui.submit("Save", { "VM adapter": `routed (${mac})` });
  await expect(ui.row("192.0.2.51")).toContainText("routed");
  await ui.expectAccessible();
});
