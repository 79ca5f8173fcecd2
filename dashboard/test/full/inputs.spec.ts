import { pkcs12, siteCertificate } from "../support/files";
import { expect, test } from "../support/fixtures";
import type { Ui } from "../support/ui";

const KEY = "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcH";

const load = (ui: Ui, what: string, buffer: Buffer) =>
  ui.dialog
    .getByLabel(`Load ${what} from a file`)
    .setInputFiles({ name: "file", mimeType: "application/octet-stream", buffer });

const notepad = (text: string) => Buffer.from(`\ufeff${text.replaceAll("\n", "\r\n")}`, "utf16le");

test("a custom certificate is uploaded from PKCS#12 and from UTF-16 files", async ({
  page,
  ui,
  api,
}) => {
  await page.goto("/settings");
  await ui.choose("the certificate", "Upload custom certificate");
  await load(ui, "certificate chain", pkcs12("pfx.example.com", "sesame"));
  await expect(ui.dialog.getByLabel("Certificate chain", { exact: true })).toHaveValue(/^MII/);
  await ui.button("Upload", ui.dialog).click();
  await expect(ui.dialog).toContainText("needs its password");
  await ui.expectAccessible();
  await ui.submit("Upload", { Password: "sesame" });
  await expect(ui.card("TLS certificate")).toContainText("pfx.example.com");

  const { chain, key } = siteCertificate("pem.example.com");
  await ui.choose("the certificate", "Upload custom certificate");
  await load(ui, "certificate chain", notepad(chain));
  await load(ui, "private key", notepad(key));
  await expect(ui.dialog.getByLabel("Private key", { exact: true })).toHaveValue(key);
  await ui.submit("Upload");
  await expect(ui.card("TLS certificate")).toContainText("pem.example.com");
  await api.call("certificate_site_delete");
});

test("cloud-init takes joined keys and two address families, and refuses broken user data", async ({
  page,
  ui,
  api,
}) => {
  await api.createNetwork("inputs-net", "10.93.0.0/24");
  await api.createVm("dual", { nics: [{ network: "inputs-net" }], cloud_init: {} });
  await page.goto("/vms/dual/hardware");
  await ui.button("Configure", ui.card("cloud-init")).click();
  await load(ui, "SSH keys", notepad(`${KEY} ann${KEY} bo\n`));
  await load(ui, "user data", Buffer.from(""));
  await expect(ui.dialog).toContainText("The file is empty.");
  await load(ui, "user data", notepad("#cloud-config\npackages:\n\t- nginx\n"));
  await ui.fill({
    "IP address": "10.93.0.200 255.255.255.0",
    "IPv6 address": "2001:DB8::8/64",
    "IPv6 gateway": "fe80::1%eth0",
  });
  await ui.button("Save", ui.dialog).click();
  await expect(ui.dialog).toContainText("line 3 is not valid YAML");
  await ui.expectAccessible();
  await ui.submit("Save", { "User data": "#cloud-config\npackages:\n  - nginx\n" });
  await expect(ui.card("cloud-init")).toContainText("10.93.0.200/24 and 2001:db8::8/64");
  expect((await api.vm("dual")).cloud_init).toMatchObject({
    ssh_keys: [`${KEY} ann`, `${KEY} bo`],
    interfaces: [{ ipv6_gateway: "fe80::1" }],
  });
  await api.call("vm_delete", { vm: "dual" });
});

test("an OIDC provider gets required claims, a device secret and a DER CA", async ({
  page,
  ui,
  api,
}) => {
  const { chain } = siteCertificate("idp.example.com");
  await page.goto("/settings");
  await ui.button("Add provider").click();
  await load(ui, "CA certificate", Buffer.from(chain.replace(/-----.*/g, ""), "base64"));
  await ui.submit("Add", {
    Name: "claims",
    "Issuer URL": "https://idp.invalid",
    "Client ID": "web",
    "Client ID for lqx": "device",
    "Client secret for lqx": "secret",
    "Required claims": "hd=example.org\nhd = example.com",
  });
  expect(await api.call("identity_provider_get", { provider: "claims" })).toMatchObject({
    settings: { oidc: { required_claims: { hd: ["example.org", "example.com"] } } },
    has_device_secret: true,
    ca_certificate: chain,
  });
  await api.call("identity_provider_delete", { provider: "claims" });
});
