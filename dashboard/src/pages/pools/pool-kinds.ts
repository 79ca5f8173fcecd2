import type { Pool } from "~/api/generated/schema";

export const POOL_TYPE_LABELS = {
  replicated: "Replicated",
  nfs: "NFS",
  lvm_thin: "LVM thin",
  ceph_rbd: "Ceph RBD",
  iscsi: "iSCSI",
};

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
  return { type: POOL_TYPE_LABELS.iscsi, source: `${kind.iscsi.target} at ${kind.iscsi.portal}` };
}
