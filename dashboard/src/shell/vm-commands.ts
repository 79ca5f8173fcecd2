// Finds the VMs to which a command such as "reboot web" applies.

import { useEffect } from "react";
import type { Vm } from "~/api/generated/schema";
import { searchMatcher } from "~/format/text";
import { createStore } from "~/ui/store";

const TARGETS_MAX = 4;
/** Other names of actions. They count only when typed in full, so "st" does not also mean "stop". */
const SYNONYMS: Record<string, string> = {
  stop: "Shut down",
  shutdown: "Shut down",
  restart: "Reboot",
  "power on": "Start",
};

/** The VMs to which a command without a name applies. */
export const currentVms = createStore<Vm[]>([]);

export function useCurrentVms(vms: Vm[]) {
  useEffect(() => {
    currentVms.set(vms);
    return () => currentVms.set([]);
  }, [vms]);
}

/** Splits a search into the longest start that names some of `labels`, and a VM's name. */
export function parseVmCommand(search: string, labels: string[]) {
  const words = search.toLowerCase().split(/\s+/).filter(Boolean);
  for (let count = words.length; count > 0; count--) {
    const verb = words.slice(0, count);
    const found = labels.filter(
      (label) => namesLabel(verb, label) || label === SYNONYMS[verb.join(" ")],
    );
    if (found.length > 0) return { labels: found, name: words.slice(count).join(" ") };
  }
  return undefined;
}

/** Each typed word must begin a different word of the label, in the label's order. */
function namesLabel(typed: string[], label: string) {
  const rest = [...typed];
  for (const word of label.toLowerCase().split(" "))
    if (rest[0] && word.startsWith(rest[0])) rest.shift();
  return rest.length === 0;
}

/** A whole name finds only its own VMs, so that Enter cannot act on `web-10` for `web-1`. */
export function findByName<T extends { name: string }>(vms: T[], name: string) {
  const exact = vms.filter((vm) => vm.name.toLowerCase() === name);
  const matches = searchMatcher(name);
  return (exact.length > 0 ? exact : vms.filter((vm) => matches(vm.name))).slice(0, TARGETS_MAX);
}
