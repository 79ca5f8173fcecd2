// Everything that can be done to VMs. The menus and the command palette all show this list.

import {
  ArrowRightLeftIcon,
  CameraIcon,
  ChartPieIcon,
  CopyIcon,
  DownloadIcon,
  FolderIcon,
  LayoutTemplateIcon,
  MonitorIcon,
  TagIcon,
  Trash2Icon,
} from "lucide-react";
import type { ComponentType } from "react";
import { navigate } from "wouter/use-browser-location";
import { reasonIn, useWhyNot, vmSubject } from "~/api/availability";
import { apiResponse } from "~/api/client";
import { describeError } from "~/api/errors";
import type { Site, Vm } from "~/api/generated/schema";
import { useApi, useItems } from "~/api/queries";
import { downloadResponse } from "~/api/transfer";
import type { Action } from "~/components/actions";
import { moveToProjectAction } from "~/components/ownership";
import { track } from "~/components/track";
import { backUpAction } from "~/forms/backup-create";
import { exportVmAction } from "~/forms/export";
import { VmResourcePoolForm } from "~/forms/resource-pool-edit";
import { replicateAction } from "~/forms/site-protect";
import { SnapshotCreateForm } from "~/forms/snapshot-create";
import { VmConvertForm } from "~/forms/template-create";
import * as bulk from "~/forms/vm-bulk";
import { VmCloneForm } from "~/forms/vm-clone";
import { VmDeleteForm } from "~/forms/vm-delete";
import { VmMigrateForm } from "~/forms/vm-migrate";
import { VmMoveForm } from "~/forms/vm-move";
import { editSettingsAction } from "~/forms/vm-settings/VmSettingsSheet";
import { paths } from "~/paths";
import { mayLeavePage } from "~/ui/input-guard";
import type { Batch } from "./apply-to-all";
import { forAll, powerAction } from "./power-actions";
import { DELETE, POWER_VERBS } from "./power-verbs";

interface Entry {
  one: (vm: Vm) => Action;
  /** Without this, a selection of several VMs does not offer the action. */
  many?: (batch: Batch) => Pick<Action, "dialog" | "run">;
}

const form = (Form: ComponentType<Batch>) => (batch: Batch) => ({ dialog: <Form {...batch} /> });

const sections = (sites: Site[]): Entry[][] => [
  POWER_VERBS.map((verb) => ({ one: (vm) => powerAction(vm, verb), many: forAll(verb) })),
  [
    { one: consoleAction },
    { one: (vm) => editSettingsAction(vm) },
    { one: migrateAction, many: form(bulk.BulkMigrateForm) },
    { one: snapshotAction, many: form(bulk.BulkSnapshotForm) },
    { one: backUpAction, many: form(bulk.BulkBackupForm) },
    ...sites.map((site) => ({ one: (vm: Vm) => replicateAction(site, vm.id) })),
  ],
  [
    { one: tagAction, many: form(bulk.BulkTagForm) },
    { one: folderAction, many: form(bulk.BulkFolderForm) },
    { one: (vm) => moveToProjectAction("vm", vm), many: form(bulk.BulkProjectForm) },
    { one: resourcePoolAction },
  ],
  [cloneAction, convertAction, exportVmAction, vmmLogAction, supportBundleAction].map((one) => ({
    one,
  })),
  [{ one: deleteAction, many: forAll(DELETE) }],
];

/** The actions for one VM or several, by section, each with the API's reason if unavailable. */
export function useVmActions(vms: Vm[]): Action[][] {
  const [first] = vms;
  const several = vms.length > 1;
  const whyNot = useWhyNot(first && !several ? vmSubject(first) : undefined);
  const sites = useItems("site_list").filter(({ paired }) => paired && !first?.replica_role);
  // The usual list omits `can`. The full list is large, so it is read once for each open menu.
  const full = useApi("vm_list", { brief: 0 }, { enabled: several, gcTime: 0 });
  if (!first) return [];
  const ids = new Set(vms.map(({ id }) => id));
  const current = full.data?.items.filter(({ id }) => ids.has(id));
  const unknown = full.error ? describeError(full.error).message : "Checking…";

  function resolve({ one, many }: Entry, vm: Vm): Action[] {
    const { label, icon, danger, operation, can, ...action } = one(vm);
    const common = { label, icon, danger };
    if (!several)
      return [{ ...common, ...action, whyNot: whyNot(operation, can) ?? action.whyNot }];
    if (!many) return [];
    const batch = toBatch(can ? (current ?? []) : vms, one);
    const none = current ? (batch.skipped[0] ?? "The VMs no longer exist.") : unknown;
    const reason = whyNot(operation) ?? (batch.vms.length === 0 ? none : undefined);
    return [{ ...common, ...many(batch), whyNot: reason }];
  }
  return sections(sites)
    .map((entries) => entries.flatMap((entry) => resolve(entry, first)))
    .filter((actions) => actions.length > 0);
}

/** The labels of a VM's actions. */
export const actionLabels = (vm: Vm, sites: Site[]) =>
  sections(sites).flatMap((entries) => entries.map(({ one }) => one(vm).label));

function toBatch(selected: Vm[], one: Entry["one"]) {
  const batch: Required<Batch> = { vms: [], skipped: [] };
  for (const vm of selected) {
    const reason = reasonIn(vm.can, one(vm).can);
    if (!reason) batch.vms.push(vm);
    else batch.skipped.push(reason.includes(`“${vm.name}”`) ? reason : `${vm.name}: ${reason}`);
  }
  return batch;
}

export function migrateAction(vm: Vm): Action {
  const action = { label: "Migrate", icon: ArrowRightLeftIcon };
  return ["stopped", "suspended", "failed"].includes(vm.phase)
    ? { ...action, operation: "vm_move", can: "move", dialog: <VmMoveForm vm={vm} /> }
    : { ...action, operation: "vm_migrate", can: "migrate", dialog: <VmMigrateForm vm={vm} /> };
}

export const snapshotAction = (vm: Vm): Action => ({
  label: "Take snapshot",
  icon: CameraIcon,
  operation: "vm_snapshot_take",
  can: "snapshot",
  dialog: <SnapshotCreateForm vm={vm} />,
});

const consoleAction = (vm: Vm): Action => ({
  label: "Open console",
  icon: MonitorIcon,
  operation: "vm_serial",
  run: () => mayLeavePage() && navigate(paths.vm(vm.id, "console")),
});

const tagAction = (vm: Vm): Action => ({
  label: "Tag",
  icon: TagIcon,
  operation: "vm_update",
  dialog: <bulk.BulkTagForm vms={[vm]} />,
});

const folderAction = (vm: Vm): Action => ({
  label: "Move to folder",
  icon: FolderIcon,
  operation: "vm_update",
  dialog: <bulk.BulkFolderForm vms={[vm]} />,
});

const cloneAction = (vm: Vm): Action => ({
  label: "Clone",
  icon: CopyIcon,
  operation: "vm_clone",
  can: "clone",
  dialog: <VmCloneForm vm={vm} />,
});

const convertAction = (vm: Vm): Action => ({
  label: "Convert to template",
  icon: LayoutTemplateIcon,
  operation: "template_create",
  can: vm.phase === "stopped" ? "update" : "clone",
  dialog: <VmConvertForm vm={vm} />,
});

const resourcePoolAction = (vm: Vm): Action => ({
  label: "Change resource pool",
  icon: ChartPieIcon,
  operation: "vm_resource_pool_set",
  dialog: <VmResourcePoolForm vm={vm} />,
});

const vmmLogAction = (vm: Vm): Action => ({
  label: "Download VMM log",
  icon: DownloadIcon,
  operation: "vm_vmm_log",
  run: () =>
    track(
      "Download VMM log",
      downloadResponse(apiResponse("vm_vmm_log", { vm: vm.id }), `${vm.name}-vmm.log`),
    ),
});

const supportBundleAction = (vm: Vm): Action => ({
  label: "Download support bundle",
  icon: DownloadIcon,
  operation: "vm_report",
  run: () =>
    track(
      "Download support bundle",
      downloadResponse(apiResponse("vm_report", { vm: vm.id }), `${vm.name}-support.tar`),
    ),
});

const deleteAction = (vm: Vm): Action => ({
  label: "Delete",
  icon: Trash2Icon,
  danger: true,
  operation: "vm_delete",
  can: "delete",
  dialog: <VmDeleteForm vm={vm} />,
});
