// Files for the upload tests.

import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";

/** An empty disc with an ISO 9660 signature. */
export function iso(bytes = 64 * 1024) {
  const data = Buffer.alloc(bytes);
  data.write("\x01CD001\x01", 16 * 2048);
  return data;
}

const DESCRIPTOR = `<?xml version="1.0"?>
<Envelope xmlns="http://schemas.dmtf.org/ovf/envelope/1"
    xmlns:ovf="http://schemas.dmtf.org/ovf/envelope/1" xmlns:vmw="http://www.vmware.com/schema/ovf">
  <References><File ovf:href="disk.vmdk" ovf:id="file"/></References>
  <DiskSection>
    <Disk ovf:capacity="1048576" ovf:diskId="disk" ovf:fileRef="file"
      ovf:format="http://www.vmware.com/interfaces/specifications/vmdk.html#streamOptimized"/>
  </DiskSection>
  <VirtualSystem ovf:id="mail">
    <Name>Mail server</Name>
    <VirtualHardwareSection>
      <Item><ResourceType>3</ResourceType><VirtualQuantity>2</VirtualQuantity></Item>
      <Item>
        <ResourceType>4</ResourceType><VirtualQuantity>3072</VirtualQuantity>
        <AllocationUnits>byte * 2^20</AllocationUnits>
      </Item>
      <Item><ResourceType>17</ResourceType><HostResource>ovf:/disk/disk</HostResource></Item>
      <Item><ResourceType>10</ResourceType><Connection>VM Network</Connection></Item>
      <vmw:Config vmw:key="firmware" vmw:value="efi"/>
    </VirtualHardwareSection>
  </VirtualSystem>
</Envelope>`;

export function ova() {
  return inTemporaryDirectory((cwd) => {
    writeFileSync(join(cwd, "mail.ovf"), DESCRIPTOR);
    run("qemu-img create -f vmdk -o subformat=streamOptimized disk.vmdk 1M", cwd);
    return run("tar --format=ustar -cf - mail.ovf disk.vmdk", cwd);
  });
}

/** The separate files of an OVF export with two deployment configurations and a property. */
export function ovfFiles() {
  const large = `<Item ovf:configuration="large">
    <ResourceType>3</ResourceType><VirtualQuantity>4</VirtualQuantity></Item>`;
  const product = `<ProductSection><Property ovf:key="domain" ovf:userConfigurable="true">
    <Label>Mail domain</Label></Property></ProductSection>`;
  const sizes = `<DeploymentOptionSection><Configuration ovf:id="small"/>
    <Configuration ovf:id="large"/></DeploymentOptionSection>`;
  const descriptor = DESCRIPTOR.replace("Mail server", "Relay")
    .replace("</VirtualHardwareSection>", `${large}$&${product}`)
    .replace("</Envelope>", `${sizes}$&`);
  const mimeType = "application/octet-stream";
  return [
    { name: "disk.vmdk", buffer: Buffer.alloc(1 << 20, 1), mimeType },
    { name: "relay.ovf", buffer: Buffer.from(descriptor), mimeType },
  ];
}

export function siteCertificate(name: string) {
  return inTemporaryDirectory((cwd) => {
    const extensions = `-addext subjectAltName=DNS:${name} -addext basicConstraints=CA:FALSE`;
    const chain = run(
      `openssl req -x509 -newkey rsa:2048 -nodes -keyout key -subj /CN=${name} ${extensions}`,
      cwd,
    );
    return { chain: chain.toString(), key: readFileSync(join(cwd, "key"), "utf8") };
  });
}

/** A PKCS#12 file with a certificate and its key. */
export function pkcs12(name: string, password: string) {
  const { chain, key } = siteCertificate(name);
  return inTemporaryDirectory((cwd) => {
    writeFileSync(join(cwd, "both"), chain + key);
    return run(`openssl pkcs12 -export -in both -passout pass:${password}`, cwd);
  });
}

function run(command: string, cwd: string) {
  const [program = "", ...args] = command.split(" ");
  return execFileSync(program, args, { cwd, stdio: "pipe" });
}

function inTemporaryDirectory<T>(use: (dir: string) => T) {
  const dir = mkdtempSync(join(tmpdir(), "lqx-files-"));
  try {
    return use(dir);
  } finally {
    rmSync(dir, { recursive: true });
  }
}
