// Storage space, and the pool and network that forms propose.

import type { Network, Pool, StorageCapacity } from "~/api/generated/schema";
import { useAccess } from "./access";
import { POLLED, useAllowed, useApi } from "./queries";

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

/** The ID of the shared pool that lets a new VM fail over; without one, an empty string. */
export const useProposedPool = () => useAccess()?.pools?.find((pool) => pool.proposed)?.id ?? "";

/** The ID of the network that most VMs use; without one, an empty string. */
export function proposedNetwork(networks: Network[]) {
  return networks.toSorted((a, b) => b.nics - a.nics || a.created_at - b.created_at)[0]?.id ?? "";
}
