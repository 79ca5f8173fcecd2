import type { Pool, SharedLun } from "~/api/generated/schema";
import { variantName } from "~/format/variants";

export const POOL_TYPE_LABELS = {
  replicated: "Replicated",
  nfs: "NFS",
  lvm_thin: "LVM thin",
  ceph_rbd: "Ceph RBD",
  shared_lun: "Shared LUN",
  iscsi: "iSCSI",
};

function describeTransport({ iscsi, nvme_tcp }: SharedLun) {
  if (iscsi) return `${iscsi.target} at ${iscsi.portal}`;
  if (nvme_tcp) return `${nvme_tcp.subsystem} at ${nvme_tcp.portals.join(", ")}`;
  return "Fibre Channel or SAS";
}

/** The settings for an update that changes nothing. */
export const unchangedSharedLun = ({ luns, iscsi, nvme_tcp }: SharedLun): SharedLun => ({
  luns,
  iscsi: iscsi && { ...iscsi, portals: undefined, mutual_user: undefined },
  nvme_tcp,
});

export function describePool({ kind }: Pool) {
  if ("replicated" in kind)
    return { type: POOL_TYPE_LABELS.replicated, source: "The hosts' own disks" };
  if ("nfs" in kind)
    return { type: POOL_TYPE_LABELS.nfs, source: `${kind.nfs.server}:${kind.nfs.export}` };
  if ("lvm_thin" in kind)
    return {
      type: POOL_TYPE_LABELS.lvm_thin + (kind.lvm_thin.mirrored ? ", mirrored" : ""),
      source: kind.lvm_thin.disks.join(", "),
    };
  if ("ceph_rbd" in kind)
    return {
      type: POOL_TYPE_LABELS.ceph_rbd,
      source: `${kind.ceph_rbd.pool} at ${kind.ceph_rbd.monitors.join(", ")}`,
    };
  if ("shared_lun" in kind)
    return { type: POOL_TYPE_LABELS.shared_lun, source: describeTransport(kind.shared_lun) };
  if ("iscsi" in kind)
    return { type: POOL_TYPE_LABELS.iscsi, source: `${kind.iscsi.target} at ${kind.iscsi.portal}` };
  return { type: variantName(kind), source: "" };
}
