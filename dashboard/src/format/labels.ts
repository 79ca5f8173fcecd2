// Display names of API values.

import type {
  BondMode,
  CpuModel,
  DiskBus,
  Firmware,
  ImageKind,
  MachineType,
  NicModel,
  OnCrash,
  Os,
  Role,
  RuleProtocol,
  ScopeKind,
  SubjectKind,
  TaskKind,
  Voting,
} from "~/api/generated/schema";
import { humanize } from "./text";

export const OS_LABELS: Record<Os, string> = {
  linux: "Linux",
  windows11: "Windows 11",
  windows10: "Windows 10",
  windows_server: "Windows Server",
  bsd: "BSD",
  linux_legacy: "Old Linux (RHEL 6, Debian 8)",
  bsd_legacy: "Old BSD (FreeBSD 12)",
  generic: "Other",
};
export const ROLE_LABELS: Record<Role, string> = {
  none: "None",
  viewer: "Viewer",
  operator: "Operator",
  admin: "Administrator",
};
export const SUBJECT_LABELS: Record<SubjectKind, string> = {
  user: "User",
  group: "Group",
  token: "API token",
};
export const SCOPE_LABELS: Record<ScopeKind, string> = {
  cluster: "Cluster",
  project: "Project",
  vm: "VM",
};
export const IMAGE_KIND_LABELS: Record<ImageKind, string> = {
  iso: "ISO",
  disk: "Disk image",
  ova: "OVA",
  kernel: "Kernel",
  initrd: "Initrd",
};
export const FIRMWARE_LABELS: Record<Firmware, string> = { uefi: "UEFI", bios: "BIOS" };

export const BUS_LABELS: Record<DiskBus, string> = {
  virtio: "VirtIO",
  nvme: "NVMe",
  scsi: "SCSI",
  sata: "SATA",
  pvscsi: "VMware PVSCSI",
  "lsi-sas": "LSI Logic SAS",
  lsi: "LSI Logic Parallel",
};
export const NIC_MODEL_LABELS: Record<NicModel, string> = {
  virtio: "VirtIO",
  e1000e: "Intel e1000e",
  e1000: "Intel e1000",
  vmxnet3: "VMware VMXNET3",
};
export const MACHINE_LABELS: Record<MachineType, string> = {
  "q35-lqx-1": "q35-lqx-1",
  "q35-lqx-2": "q35-lqx-2",
  "q35-lqx-3": "q35-lqx-3",
  "q35-lqx-4": "q35-lqx-4",
  "q35-lqx-5": "q35-lqx-5 (latest)",
};
export const BOND_LABELS: Record<BondMode, string> = {
  active_backup: "Active-backup",
  lacp: "LACP",
};
export const PROTOCOL_LABELS: Record<RuleProtocol, string> = {
  any: "All",
  tcp: "TCP",
  udp: "UDP",
  icmp: "ICMP",
};
export const VOTING_LABELS: Record<Voting, string> = {
  leads: "Leader",
  votes: "Voting member",
  learns: "Non-voting member",
};
export const RESTART_LABELS: Record<OnCrash, string> = {
  restart: "Restart",
  stay: "Do not restart",
};
export const PANIC_LABELS = { ...RESTART_LABELS, power_off: "Power off" };
export const CPU_MODEL_LABELS: Record<CpuModel, string> = {
  cluster: "Cluster baseline",
  host: "Host passthrough",
  "x86-64-v2": "x86-64-v2",
  "x86-64-v3": "x86-64-v3",
  "x86-64-v4": "x86-64-v4",
};

const TASK_LABELS: Partial<Record<TaskKind, string>> = {
  vm_stop: "Shut down VM",
  vm_kill: "Power off VM",
  vm_vcpus_set: "Change vCPUs",
  vm_apply: "Reconfigure VM",
  vm_memory_set: "Resize memory",
  pool_disks_change: "Change pool disks",
  image_pull: "Download image",
  backup_create: "Back up VM",
  backup_target_scan: "Scan backup target",
  backup_target_prune: "Prune backup target",
  unknown: "Unknown operation",
};

/** Task kinds are `noun_verb` or `vm_part_verb`, so kinds from newer hosts also get a label. */
export function taskLabel(kind: TaskKind) {
  return TASK_LABELS[kind] ?? humanize(kind.split("_").slice(-2).reverse().join(" "));
}

export const enabledLabel = (enabled: boolean | null | undefined) =>
  enabled ? "Enabled" : "Disabled";
