// Storage space, and the pool and network that forms propose.

import type { Network, Pool, StorageCapacity } from "~/api/generated/schema";
import { POLLED, useAllowed, useApi, useItems } from "./queries";

const NO_CAPACITIES: StorageCapacity[] = [];

/** The space of every pool and local storage. Empty for users who may not read it. */
export function useCapacities() {
  const enabled = useAllowed()("capacity_list");
  return useApi("capacity_list", {}, { ...POLLED, enabled }).data?.items ?? NO_CAPACITIES;
}

export const isShared = ({ kind }: Pool) => !("lvm_thin" in kind);

/** The size of the largest new volume, or without an overcommit limit the free space. */
export const availableBytes = (storage: StorageCapacity) =>
  storage.available_bytes ?? storage.free_bytes;

/**
 * The ID of the shared pool with the most space, so that a new VM can fail over; without one, an
 * empty string. An iSCSI volume takes a whole LUN, so such a pool is never proposed.
 */
export function useProposedPool() {
  const capacities = useCapacities();
  const room = ({ id }: Pool) => {
    const capacity = capacities.find(({ pool }) => pool === id);
    return capacity ? availableBytes(capacity) : 0;
  };
  const candidates = useItems("pool_list").filter(
    (pool) => pool.phase === "ready" && isShared(pool) && !("iscsi" in pool.kind),
  );
  return candidates.toSorted((a, b) => room(b) - room(a))[0]?.id ?? "";
}

/** The ID of the network that most VMs use; without one, an empty string. */
export function proposedNetwork(networks: Network[]) {
  return networks.toSorted((a, b) => b.nics - a.nics || a.created_at - b.created_at)[0]?.id ?? "";
}
