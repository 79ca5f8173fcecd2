import {
  ArrowRightLeftIcon,
  ChartPieIcon,
  CopyIcon,
  DownloadIcon,
  LayoutTemplateIcon,
  Trash2Icon,
} from "lucide-react";
import { api, apiResponse } from "~/api/client";
import type { Vm } from "~/api/generated/schema";
import { downloadResponse } from "~/api/transfer";
import { destructiveAction } from "~/components/ConfirmDialog";
import type { Action } from "~/components/actions";
import { track } from "~/components/track";
import { VmResourcePoolForm } from "~/forms/resource-pool-edit";
import { VmConvertForm } from "~/forms/template-create";
import { VmCloneForm } from "~/forms/vm-clone";
import { VmDeleteForm } from "~/forms/vm-delete";
import { VmMigrateForm } from "~/forms/vm-migrate";
import { VmMoveForm } from "~/forms/vm-move";
import { PowerDialog } from "~/forms/vm-power";
import { POWER_VERBS, type Verb } from "./power-verbs";

export function powerAction(vm: Vm, { can, label, icon, loss }: Verb): Action {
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
  if (!loss)
    return { label, icon, operation, can, run: () => track(`${label} ${vm.name}`, send()) };
  return {
    ...destructiveAction({
      verb: label,
      name: vm.name,
      icon,
      operation,
      losses: [`${loss} ${vm.name}`],
      onSubmit: send,
    }),
    can,
  };
}

export const powerActions = (vm: Vm) => POWER_VERBS.map((verb) => powerAction(vm, verb));

export function migrateAction(vm: Vm): Action {
  const action = { label: "Migrate", icon: ArrowRightLeftIcon };
  return ["stopped", "suspended", "failed"].includes(vm.phase)
    ? { ...action, operation: "vm_move", can: "move", dialog: <VmMoveForm vm={vm} /> }
    : { ...action, operation: "vm_migrate", can: "migrate", dialog: <VmMigrateForm vm={vm} /> };
}

export const cloneAction = (vm: Vm): Action => ({
  label: "Clone",
  icon: CopyIcon,
  operation: "vm_clone",
  can: "clone",
  dialog: <VmCloneForm vm={vm} />,
});

export const convertAction = (vm: Vm): Action => ({
  label: "Convert to template",
  icon: LayoutTemplateIcon,
  operation: "template_create",
  can: vm.phase === "stopped" ? "update" : "clone",
  dialog: <VmConvertForm vm={vm} />,
});

export const resourcePoolAction = (vm: Vm): Action => ({
  label: "Change resource pool",
  icon: ChartPieIcon,
  operation: "vm_resource_pool_set",
  dialog: <VmResourcePoolForm vm={vm} />,
});

export const vmmLogAction = (vm: Vm): Action => ({
  label: "Download VMM log",
  icon: DownloadIcon,
  operation: "vm_vmm_log",
  run: () =>
    track(
      "Download VMM log",
      downloadResponse(apiResponse("vm_vmm_log", { vm: vm.id }), `${vm.name}-vmm.log`),
    ),
});

export const supportBundleAction = (vm: Vm): Action => ({
  label: "Download support bundle",
  icon: DownloadIcon,
  operation: "vm_report",
  run: () =>
    track(
      "Download support bundle",
      downloadResponse(apiResponse("vm_report", { vm: vm.id }), `${vm.name}-support.tar`),
    ),
});

export const deleteVmAction = (vm: Vm): Action => ({
  label: "Delete",
  icon: Trash2Icon,
  danger: true,
  operation: "vm_delete",
  can: "delete",
  dialog: <VmDeleteForm vm={vm} />,
});
