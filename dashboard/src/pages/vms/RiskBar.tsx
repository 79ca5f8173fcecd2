// The remedy for the risk by which the VM list is filtered, and its dismissal.

import { useState } from "react";
import { api } from "~/api/client";
import type { Risk, RiskKind, Vm } from "~/api/generated/schema";
import { RISK_LABELS } from "~/api/risks";
import { finishTasks } from "~/api/tasks";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { FormDialog } from "~/components/FormDialog";
import { PoolField } from "~/components/PoolField";
import { type Action, ActionButton } from "~/components/actions";
import { sentence } from "~/format/text";
import { BatchSummary, BulkBackupForm } from "~/forms/vm-bulk";
import { PowerDialog } from "~/forms/vm-power";
import { applyPending } from "~/forms/vm-settings/restart";
import { Checkbox } from "~/ui/choice-fields";
import { applyToAll, nameOfAll, requestOfAll } from "./apply-to-all";

/** Merges and disk moves share the storage. */
const STORAGE_TASKS_MAX = 2;

interface Props {
  kind: RiskKind;
  /** The selected VMs, or else all that are listed. */
  vms: Vm[];
  risks: Map<string, Risk>;
  dismissed: boolean;
  onDismissedChange: (dismissed: boolean) => void;
}

export default function RiskBar({ kind, vms, risks, dismissed, onDismissedChange }: Props) {
  const whyNot = vms.length === 0 ? "No VM is listed." : undefined;
  const verb = dismissed ? "Restore" : "Dismiss";
  const title = `${verb} “${RISK_LABELS[kind]}” for ${nameOfAll(vms)}`;
  const body = dismissed ? { restore: [kind] } : { dismiss: [kind] };
  const update = () => applyToAll(title, vms, (vm) => api("vm_risk_update", { vm: vm.id, body }));
  const remedy = !dismissed && remedyFor(kind, vms, risks);
  return (
    <div className="toolbar" role="group" aria-label="Remedies">
      <span>For {nameOfAll(vms)}:</span>
      {typeof remedy === "object" && <ActionButton variant="primary" {...remedy} whyNot={whyNot} />}
      <ActionButton
        label={verb}
        operation="vm_risk_update"
        whyNot={whyNot}
        dialog={
          <FormDialog title={title} submit={verb} onSubmit={update}>
            <BatchSummary vms={vms} />
          </FormDialog>
        }
      />
      <Checkbox label="Show dismissed VMs" value={dismissed} onChange={onDismissedChange} />
      {typeof remedy === "string" && <p className="muted">{remedy}</p>}
    </div>
  );
}

/** The action that removes a risk, or advice if there is none. */
function remedyFor(kind: RiskKind, vms: Vm[], risks: Map<string, Risk>): Action | string {
  const titled = (verb: string) => `${verb} ${nameOfAll(vms)}`;
  const summary = <BatchSummary vms={vms} />;
  switch (kind) {
    case "no_backup":
      return {
        label: "Back up",
        operation: "vm_backup_create",
        dialog: <BulkBackupForm vms={vms} />,
      };
    case "no_ha":
      return { label: "Turn on HA", operation: "vm_update", dialog: <HaForm vms={vms} /> };
    case "pending_changes": {
      const title = titled("Reboot");
      const reboot = (timeout?: number) =>
        requestOfAll(title, vms, async ({ id }) =>
          applyPending(await api("vm_get", { vm: id }), timeout),
        );
      const dialog = (
        <PowerDialog verb="reboot" title={title} onConfirm={reboot} children={summary} />
      );
      return { label: "Reboot", operation: "vm_reboot", dialog };
    }
    case "no_agent": {
      const title = titled("Insert the guest tools CD into");
      const dialog = (
        <FormDialog
          title={title}
          description="Each VM needs an empty CD-ROM drive. Then run the installer on the CD in each guest."
          submit="Insert CD"
          onSubmit={() => applyToAll(title, vms, insertTools, 1)}
          children={summary}
        />
      );
      return { label: "Insert tools CD", operation: "vm_medium_set", dialog };
    }
    case "plain_disk": {
      const title = titled("Encrypt the other disks of");
      const dialog = (
        <FormDialog
          title={title}
          description="Copies each unencrypted, writable disk within its storage. No snapshot is deleted. Keep this page open until all are copied."
          submit="Encrypt"
          onSubmit={() => applyToAll(title, vms, encryptDisks, STORAGE_TASKS_MAX)}
          children={summary}
        />
      );
      return { label: "Encrypt disks", operation: "volume_move", dialog };
    }
    case "storage_access":
      return "Turn on anti-spoofing for each adapter on the hosts' network. If it is already on, confirm it with “lqx vm nic security VM MAC --anti-spoofing on”. That would cut off a gateway or a storage server, so dismiss the risk for those.";
    case "old_snapshots":
    case "large_snapshots":
      return deleteSnapshotsAction(vms, risks);
  }
}

function deleteSnapshotsAction(vms: Vm[], risks: Map<string, Risk>): Action {
  const title = `Delete snapshots of ${nameOfAll(vms)}`;
  const snapshots = ({ id }: Vm) => risks.get(id)?.snapshots ?? [];
  async function remove(vm: Vm) {
    if (snapshots(vm).length === 0)
      throw new Error("Shorten the expiry of its snapshots, or their schedule's retention.");
    for (const snapshot of snapshots(vm))
      await finishTasks(api("vm_snapshot_delete", { vm: vm.id, snapshot }));
  }
  const dialog = (
    <ConfirmDialog
      title={title}
      description="The VMs keep their current data. Keep this page open until all are deleted."
      submit="Delete"
      losses={vms.map((vm) => `${vm.name}: ${snapshots(vm).join(", ") || "none"}`)}
      onSubmit={() => applyToAll(title, vms, remove, STORAGE_TASKS_MAX)}
    />
  );
  return { label: "Delete snapshots", operation: "vm_snapshot_delete", dialog };
}

async function encryptDisks({ disks }: Vm) {
  for (const { volume, read_only } of disks) {
    const { encrypted, pool } = await api("volume_get", { volume });
    if (!encrypted && !read_only)
      await finishTasks(api("volume_move", { volume, body: { pool, encrypted: true } }));
  }
}

async function insertTools({ id, host, cdroms = [] }: Vm) {
  const drive = cdroms.findIndex(({ image }) => !image);
  if (drive < 0) throw new Error("The VM has no empty CD-ROM drive.");
  const body = { image: (await api("guest_tools_create", { host })).id };
  return api("vm_medium_set", { vm: id, drive: String(drive), body });
}

function HaForm({ vms }: { vms: Vm[] }) {
  const [pool, setPool] = useState("");
  const title = `Turn on HA for ${nameOfAll(vms)}`;
  async function protect({ id: vm }: Vm) {
    const { disks } = await api("vm_update", { vm, body: { on_host_loss: "restart" } });
    for (const { volume } of pool ? disks : [])
      if (!(await api("volume_get", { volume })).pool)
        await finishTasks(api("volume_move", { volume, body: { pool } }));
    const whyNot = async () => (await api("vm_get", { vm })).unprotected;
    // A running VM gets HA only when it starts or migrates. The API says so if nothing else is missing.
    if ((await whyNot())?.includes("live-migrate"))
      await finishTasks(api("vm_migrate", { vm, body: {} }));
    const unprotected = await whyNot();
    if (unprotected) throw new Error(`Still no HA: ${sentence(unprotected)}`);
  }
  return (
    <FormDialog
      title={title}
      description="The VMs keep running, and are live-migrated if HA needs that. Those that still lack HA afterwards are reported with the reason."
      submit="Turn on"
      onSubmit={() => applyToAll(title, vms, protect, STORAGE_TASKS_MAX)}
    >
      <BatchSummary vms={vms} />
      <PoolField label="Move local disks to" value={pool} onChange={setPool} />
    </FormDialog>
  );
}
