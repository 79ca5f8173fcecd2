import { reasonIn } from "~/api/availability";
import type { Vm } from "~/api/generated/schema";

/** The notice for a form whose hardware changes must wait. Absent if they apply at once. */
export function nextStartNotice(vm: Vm) {
  return reasonIn(vm.can, "update") ? "The changes take effect at the next start." : undefined;
}

/** The VM with its pending settings. */
export function atNextStart(vm: Vm): Vm {
  return { ...vm, ...vm.pending };
}

/** The operation that changes hardware settings as soon as the VM allows it. */
export function hardwareUpdate(vm: Vm) {
  return nextStartNotice(vm) || vm.pending ? "vm_pending_update" : "vm_update";
}
