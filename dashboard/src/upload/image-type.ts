import type { ImageFormat, ImageKind } from "~/api/generated/schema";

const CONTAINERS: ImageFormat[] = ["qcow2", "vmdk", "vhdx", "vhd", "vdi"];

/**
 * Suggests a type from the file name. A file that is named as a container must be that container:
 * with a damaged header, it would be detected as a raw disk. The host detects other formats.
 */
export function suggestImageType(fileName: string): { kind: ImageKind; format: ImageFormat } {
  const name = fileName.toLowerCase();
  const container = CONTAINERS.find((known) => name.endsWith(`.${known}`));
  if (container && !name.endsWith("-flat.vmdk")) return { kind: "disk", format: container };
  const format = "auto";
  if (/\.(ov[af]|vmx)(\.(tar|gz|xz|zst|bz2|zip))*$/i.test(fileName)) return { kind: "ova", format };
  if (/\.iso$/i.test(fileName)) return { kind: "iso", format };
  if (/\.(raw|vmdk)$/i.test(fileName)) return { kind: "disk", format };
  if (/initr(d|amfs)/i.test(fileName)) return { kind: "initrd", format };
  return { kind: /vmlinu[xz]|bzimage|kernel/i.test(fileName) ? "kernel" : "disk", format };
}
