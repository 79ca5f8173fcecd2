import { useUsableItems } from "~/api/access";
import { api } from "~/api/client";
import type { DiskBus, Firmware, Os, Vm, VmCreate } from "~/api/generated/schema";
import { proposedNetwork, useProposedPool } from "~/api/storage";
import { minimumVolumeSize, withNewVolume } from "~/api/volumes";
import { chosenPool } from "~/components/PoolField";
import { cloudInitDraft, cloudInitRequest, privateKeyWarning } from "~/forms/cloud-init-fields";
import { useForm } from "~/ui/use-form";

export type BootSource = "iso" | "disk" | "kernel" | "none";

/** The wizard's answers. Objects are given by ID, and an empty string means none or automatic. */
export const EMPTY_DRAFT = {
  name: "",
  os: "linux" as Os,
  timeZone: "",
  host: "",
  source: "iso" as BootSource,
  image: "",
  initrd: "",
  cmdline: "console=ttyS0",
  vcpus: 2,
  memory: 2048,
  display: true,
  firmware: "uefi" as Firmware,
  secure_boot: false,
  tpm: false,
  nested_virtualization: false,
  withDisk: true,
  diskSize: 20 * 1024,
  bus: "" as DiskBus | "",
  pool: "",
  encrypted: false,
  network: "",
  deletion_protection: false,
  start: true,
  withCloudInit: true,
  user: "",
  ...cloudInitDraft(),
};

export type Draft = typeof EMPTY_DRAFT;

/** The minimum requirements of Windows 11, whose images rarely have cloud-init. */
const WINDOWS_DEFAULTS = {
  memory: 4096,
  diskSize: 64 * 1024,
  secure_boot: true,
  tpm: true,
  withCloudInit: false,
};

export const hasDisk = (draft: Draft) => draft.withDisk || draft.source === "disk";

export const hasCloudInit = (draft: Draft) => draft.withCloudInit && draft.source === "disk";

/** Why the cloud-init settings cannot be used, or would leave the guest without a login. */
export function loginProblem(draft: Draft) {
  const { user, sshKeys, userData } = draft;
  if (!hasCloudInit(draft)) return undefined;
  if (!sshKeys.trim() && !userData.trim())
    return "Enter an SSH key or user data, or turn off cloud-init.";
  if (user.trim() && userData && (!/^#cloud-config\s/.test(userData) || /^users?:/m.test(userData)))
    return "Leave the user name empty, and define the user in the user data.";
  return privateKeyWarning(draft);
}

/** Defaults follow the operating system, the image and what the cluster has. */
export function useDraft() {
  const images = useUsableItems("image_list").filter((image) => image.phase === "ready");
  const networks = useUsableItems("network_list");
  const pool = useProposedPool();
  return useForm<Draft>((changes) => {
    const defaults = { ...EMPTY_DRAFT, ...(changes.os?.startsWith("windows") && WINDOWS_DEFAULTS) };
    const source =
      changes.source ??
      (["iso", "disk"] as const).find((kind) => images.some((image) => image.kind === kind)) ??
      "iso";
    const image = images.find(({ id }) => id === changes.image);
    return {
      ...defaults,
      tpm: defaults.tpm && changes.firmware !== "bios",
      source,
      diskSize: Math.max(defaults.diskSize, minimumVolumeSize(image)),
      network: proposedNetwork(networks),
      pool,
    };
  });
}

/** Creates the stopped VM and its volume. `volumeTask` completes when the VM can start. */
export async function createVm(draft: Draft): Promise<{ vm: Vm; volumeTask?: string }> {
  const host = draft.host || undefined;
  if (!hasDisk(draft)) return { vm: await api("vm_create", { body: { ...vmSpec(draft), host } }) };

  const volume = {
    size: draft.diskSize,
    encrypted: draft.encrypted || undefined,
    ...chosenPool(draft.pool),
    host: draft.pool ? undefined : host,
    from_image: draft.source === "disk" ? draft.image : undefined,
  };
  return withNewVolume(draft, volume, async ({ object, task }) => ({
    vm: await api("vm_create", {
      body: { ...vmSpec(draft), host, disks: [{ volume: object.id, bus: draft.bus || null }] },
    }),
    volumeTask: task,
  }));
}

function vmSpec(draft: Draft): VmCreate {
  const { name, os, vcpus, memory, display, tpm, source, image, cmdline, network } = draft;
  const firmware = source === "kernel" ? "uefi" : draft.firmware;
  return {
    name,
    os,
    vcpus,
    memory,
    display,
    tpm,
    nested_virtualization: draft.nested_virtualization || undefined,
    deletion_protection: draft.deletion_protection || undefined,
    firmware,
    time_zone: (os.startsWith("windows") && draft.timeZone) || undefined,
    boot:
      source === "kernel"
        ? { kernel: { kernel: image, initrd: draft.initrd || undefined, cmdline } }
        : { firmware: { secure_boot: firmware === "uefi" && draft.secure_boot } },
    cdroms: source === "iso" ? [{ image }] : [],
    nics: network ? [{ network }] : [],
    cloud_init: hasCloudInit(draft) ? cloudInit(draft) : undefined,
  };
}

function cloudInit(draft: Draft) {
  const request = cloudInitRequest(draft);
  if (!draft.network) request.interfaces = [];
  // The API has no field for the user. This key renames the image's default user.
  const name = draft.user.trim();
  const document = draft.userData.trimEnd() || "#cloud-config";
  if (name) request.user_data = `${document}\nuser:\n  name: ${JSON.stringify(name)}\n`;
  return request;
}
