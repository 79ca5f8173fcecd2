// A reboot succeeds even if the VM's pending changes cannot be applied. These functions are for
// reboots whose purpose is to apply them.

import { api } from "~/api/client";
import { hasCode } from "~/api/errors";
import type { Vm } from "~/api/generated/schema";
import { withCheck } from "~/api/tasks";
import { sentence } from "~/format/text";
import { differingKeys, type Draft, draftOf, NO_INPUT } from "./draft";
import { settingsRequest } from "./request";

/** Throws if the host lacks the capacity to start the VM with its pending and edited settings. */
export async function checkCapacity(draft: Draft) {
  const { current, stored, values } = draft.settings;
  const settings = settingsRequest(draft, differingKeys(current ?? stored, values));
  const body = { settings, dry_run: true, allow_restart: true };
  // This request omits the devices, so its other refusals need not hold for the reboot.
  await api("vm_apply", { vm: draft.vm.id, body }).catch((error: unknown) => {
    if (hasCode(error, "exhausted")) throw error;
  });
}

/** Reboots a VM. The result counts as a failure if changes are still pending afterwards. */
export const rebootAndCheck = (vm: string, timeout?: number) =>
  withCheck(api("vm_reboot", { vm, timeout }), async () => {
    const left = (await api("vm_get", { vm })).pending_changes ?? [];
    if (left.length === 0) return;
    const causes = new Set(left.map(({ problem }) => sentence(problem ?? "")));
    const labels = left.map(({ label }) => label).join(", ");
    throw new Error(`The VM restarted without these changes: ${labels}. ${[...causes].join(" ")}`);
  });

export async function applyPending(vm: Vm, timeout?: number) {
  await checkCapacity(draftOf(vm, NO_INPUT, new Map()));
  return rebootAndCheck(vm.id, timeout);
}
