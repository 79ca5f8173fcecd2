import { api } from "~/api/client";
import { planned } from "~/api/costs";
import type { Vm } from "~/api/generated/schema";
import { ConfirmDialog, destructiveAction } from "~/components/ConfirmDialog";
import type { Action } from "~/components/actions";
import { track } from "~/components/track";
import { plural } from "~/format/text";
import { BatchSummary } from "~/forms/vm-bulk";
import { PowerDialog } from "~/forms/vm-power";
import { applyToAll, type Batch, deleteAll, requestOfAll } from "./apply-to-all";
import { START, type Verb } from "./power-verbs";

export function powerAction(vm: Vm, { can, label, icon, warning }: Verb): Action {
  const operation = `vm_${can}` as const;
  if (can === "stop" || can === "reboot") {
    const dialog = (
      <PowerDialog
        verb={can}
        title={`${label} ${vm.name}`}
        description="The guest is asked to shut down cleanly."
        onConfirm={(timeout) => api(`vm_${can}`, { vm: vm.id, timeout })}
      />
    );
    return { label, icon, operation, can, dialog };
  }
  const send = () => api(operation, { vm: vm.id });
  if (!warning)
    return { label, icon, operation, can, run: () => track(`${label} ${vm.name}`, send()) };
  return {
    ...destructiveAction({
      verb: label,
      name: vm.name,
      icon,
      operation,
      description: warning,
      requests: [planned(operation, { vm: vm.id })],
      onSubmit: send,
    }),
    can,
  };
}

/** Applies a verb to several VMs. Only a start that skips no VM needs no confirmation. */
export const forAll = (verb: Verb) => (batch: Batch) => {
  const { can, label, warning } = verb;
  const { vms, skipped } = batch;
  const title = `${label} ${plural(vms.length, "VM")}`;
  const run = () =>
    can === "delete"
      ? deleteAll(title, vms)
      : applyToAll(title, vms, (vm) => api(`vm_${can}`, { vm: vm.id }));
  if (verb === START && !skipped?.length) return { run };
  const dialog =
    can === "stop" || can === "reboot" ? (
      <PowerDialog
        title={title}
        verb={can}
        onConfirm={(timeout) =>
          requestOfAll(title, vms, (vm) => api(`vm_${can}`, { vm: vm.id, timeout }))
        }
      >
        <BatchSummary {...batch} />
      </PowerDialog>
    ) : (
      <ConfirmDialog
        title={title}
        submit={label}
        danger={!!warning}
        description={warning}
        requests={warning ? vms.map((vm) => planned(`vm_${can}`, { vm: vm.id })) : undefined}
        onSubmit={run}
      >
        <BatchSummary {...batch} />
      </ConfirmDialog>
    );
  return { dialog };
};
