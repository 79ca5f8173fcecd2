// Describes replicated pools.

import type {
  PoolDisk,
  Replication,
  ReplicationHealth,
  ReplicationNetwork,
} from "~/api/generated/schema";
import { plural } from "~/format/text";
import type { Tone } from "~/ui/Status";

export const HEALTH_TONES: Record<ReplicationHealth, Tone> = {
  starting: "info",
  healthy: "success",
  rebalancing: "info",
  rebuilding: "warning",
  degraded: "warning",
  full: "danger",
  unavailable: "danger",
};

export const NETWORK_LABELS: Record<ReplicationNetwork, string> = {
  management: "Management network, encrypted",
  storage: "Storage interfaces, encrypted",
};

type Redundancy = Pick<Replication, "failure_domain" | "failures_tolerated">;

export const describeCopies = ({ failure_domain }: Redundancy) =>
  `3 copies, each ${failure_domain === "zone" ? "in another zone" : "on another host"}`;

export const describeTolerance = ({ failure_domain, failures_tolerated }: Redundancy) =>
  failures_tolerated > 0 ? plural(failures_tolerated, failure_domain) : "None";

export const describeDisk = ({ disk, host_name }: PoolDisk) => `${disk} on ${host_name}`;

export const lacksCopies = ({ health }: Replication) =>
  health === "degraded" || health === "rebuilding" || health === "unavailable";

export interface DiskGroup {
  host: string;
  name: string;
  disks: PoolDisk[];
}

/** Sorted by name. A removed host and its successor can have the same name. */
export function groupByHost(disks: PoolDisk[]) {
  const compare = (a: string, b: string) => a.localeCompare(b, "en", { numeric: true });
  const sorted = disks.toSorted(
    (a, b) => compare(a.host_name, b.host_name) || compare(a.disk, b.disk),
  );
  const groups = new Map<string, DiskGroup>();
  for (const disk of sorted) {
    const group = groups.get(disk.host) ?? { host: disk.host, name: disk.host_name, disks: [] };
    group.disks.push(disk);
    groups.set(disk.host, group);
  }
  return [...groups.values()];
}
