import { ArrowRightLeftIcon, CameraIcon, TagIcon, Trash2Icon, XIcon } from "lucide-react";
import { api } from "~/api/client";
import type { Vm, VmPhase } from "~/api/generated/schema";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { type Action, ActionButton } from "~/components/actions";
import { plural } from "~/format/text";
import { BulkMigrateForm, BulkSnapshotForm, BulkTagForm } from "~/forms/vm-bulk";
import { PowerDialog } from "~/forms/vm-power";
import { Button } from "~/ui/Button";
import { applyToAll, listNames, requestOfAll } from "./apply-to-all";
import { POWER_VERBS, START, type Verb, VM_DELETION_LOSS } from "./power-verbs";

const DELETE: Verb = { can: "delete", label: "Delete", icon: Trash2Icon, loss: VM_DELETION_LOSS };
/** The list omits `Vm.can`. The API reports any other obstacle when the request is sent. */
const PHASES: Record<Verb["can"], VmPhase[]> = {
  start: ["stopped", "suspended", "failed"],
  stop: ["starting", "running", "paused"],
  reboot: ["running", "paused"],
  suspend: ["running", "paused"],
  kill: ["starting", "running", "paused", "stopping", "suspending", "suspended"],
  delete: ["stopped", "failed"],
};

export function BulkActions({ vms, onClear }: { vms: Vm[]; onClear: () => void }) {
  return (
    <div className="bulk-bar" role="group" aria-label="Bulk actions">
      <strong>{vms.length} selected</strong>
      {POWER_VERBS.map((verb) => (
        <ActionButton key={verb.can} {...bulkAction(verb, vms)} />
      ))}
      <ActionButton
        label="Migrate"
        icon={ArrowRightLeftIcon}
        operation="vm_migrate"
        dialog={<BulkMigrateForm vms={vms} />}
      />
      <ActionButton
        label="Tag"
        icon={TagIcon}
        operation="vm_update"
        dialog={<BulkTagForm vms={vms} />}
      />
      <ActionButton
        label="Snapshot"
        icon={CameraIcon}
        operation="vm_snapshot_take"
        dialog={<BulkSnapshotForm vms={vms} />}
      />
      <ActionButton {...bulkAction(DELETE, vms)} />
      <Button variant="ghost" icon={XIcon} aria-label="Clear selection" onClick={onClear} />
    </div>
  );
}

/** Applies to the selected VMs for which the verb is available. */
function bulkAction(verb: Verb, selected: Vm[]): Action {
  const { can, label, icon, loss } = verb;
  const vms = selected.filter((vm) => PHASES[can].includes(vm.phase));
  const skipped = selected.length - vms.length;
  const title = `${label} ${plural(vms.length, "VM")}`;
  const names = listNames(vms);
  const run = () => applyToAll(title, vms, (vm) => api(`vm_${can}`, { vm: vm.id }));
  const description =
    skipped > 0 && `This action does not apply to ${plural(skipped, "other selected VM")}.`;
  const dialog =
    can === "stop" || can === "reboot" ? (
      <PowerDialog
        title={title}
        verb={can}
        description={description}
        onConfirm={(timeout) =>
          requestOfAll(title, vms, (vm) => api(`vm_${can}`, { vm: vm.id, timeout }))
        }
      >
        <p>{names}</p>
      </PowerDialog>
    ) : (
      <ConfirmDialog
        title={title}
        submit={label}
        danger={!!loss}
        description={description}
        losses={loss ? [`${loss} ${names}`] : []}
        onSubmit={run}
      >
        {can === "delete" && <p>The volumes of these VMs are kept.</p>}
        {!loss && <p>{names}</p>}
      </ConfirmDialog>
    );
  return {
    label,
    icon,
    operation: `vm_${can}`,
    whyNot: vms.length === 0 ? `No selected VM is ${PHASES[can].join(" or ")}.` : undefined,
    ...(verb === START ? { run } : { dialog }),
  };
}
