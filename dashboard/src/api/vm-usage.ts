// The live measurements and addresses of VMs, and the search that includes them.

import { canonicalAddress } from "~/format/addresses";
import type { Vm, VmUsage } from "./generated/schema";
import { POLLED, useAllowed, useApi } from "./queries";

export type UsageById = Map<string, VmUsage>;

const NONE: UsageById = new Map();
const indexes = new WeakMap<object, UsageById>();

/** Empty until loaded. Components share the map. */
export function useVmUsage() {
  const enabled = useAllowed()("vm_usage_list");
  const items = useApi("vm_usage_list", {}, { ...POLLED, enabled }).data?.items;
  if (!items) return NONE;
  const index = indexes.get(items) ?? new Map(items.map((usage) => [usage.vm, usage]));
  indexes.set(items, index);
  return index;
}

/** The assigned IP addresses, then those that the guest reports. */
export function addressesOf({ nics }: Pick<Vm, "nics">, usage?: VmUsage) {
  const assigned = nics.flatMap((nic) => nic.address ?? []);
  return [...new Set([...assigned, ...(usage?.addresses ?? [])])];
}

/** An event replaces only the changed VM's object, so the other texts are reused. */
const searchTexts = new WeakMap<Vm, string>();

function searchText(vm: Vm) {
  let text = searchTexts.get(vm);
  if (text === undefined) {
    text = [vm.name, vm.notes, ...(vm.tags ?? [])].join(" ").toLowerCase();
    searchTexts.set(vm, text);
  }
  return text;
}

/**
 * Returns a test for a VM's name, notes, tags, and IP and MAC addresses in any usual spelling. Only
 * a word with a dot or colon matches inside an address, because "db" is also hexadecimal.
 */
export function vmMatcher(search: string, usage: UsageById) {
  if (!search.trim()) return () => true;
  const words = search.toLowerCase().trim().split(/\s+/);
  const start = canonicalAddress(search);
  function hasAddress(vm: Vm, matches: (address: string) => boolean) {
    const used = usage.get(vm.id);
    const macs = [...vm.nics.map((nic) => nic.mac), ...(used?.guest_macs ?? [])];
    return [...addressesOf(vm, used), ...macs].some(matches);
  }
  const hasWord = (vm: Vm, word: string) =>
    searchText(vm).includes(word) ||
    (/[.:]/.test(word) && hasAddress(vm, (it) => it.includes(word)));
  return (vm: Vm) =>
    words.every((word) => hasWord(vm, word)) ||
    (!!start && hasAddress(vm, (it) => it.startsWith(start)));
}
