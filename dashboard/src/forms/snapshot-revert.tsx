import { useWhyNot, vmSubject } from "~/api/availability";
import { api } from "~/api/client";
import type { Snapshot, Vm } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { type Undo, withUndo } from "~/api/tasks";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { ErrorNotice, WarningList } from "~/components/notices";
import { sentence } from "~/format/text";
import { formatDateTime } from "~/format/time";
import { openDialog } from "~/ui/Dialog";
import { Notice } from "~/ui/Notice";
import { Checkbox } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";

/** Looks for the undo point that a revert or a restore in place has added to a VM. */
export async function undoRevert(before: Vm): Promise<Undo> {
  const vm = await api("vm_get", { vm: before.id });
  const old = new Set(before.snapshots?.map(({ taken_at }) => taken_at));
  const point = vm.snapshots?.findLast(({ undo, taken_at }) => undo && !old.has(taken_at));
  if (!point) return { text: "There is no undo point." };
  const until = point.expires_at ? ` until ${formatDateTime(point.expires_at)}` : "";
  return {
    text: `The former state is kept${until}.`,
    run: () => openDialog(<SnapshotRevertForm vm={vm} snapshot={point} />),
  };
}

export function SnapshotRevertForm({ vm, snapshot }: { vm: Vm; snapshot: Snapshot }) {
  const { values, bind } = useForm({ hardware: true, groups: false, memory: true });
  const mayConfigure = !useWhyNot(vmSubject(vm))("vm_apply");
  const hasMemory = snapshot.state === "memory";
  const body = {
    // By default, the API restores the hardware if the user may configure the VM.
    hardware: values.hardware ? undefined : false,
    security_groups: values.hardware && values.groups,
    discard_memory: values.memory ? undefined : true,
  };
  const request = { vm: vm.id, snapshot: snapshot.name, body };
  const { data, error } = useApi("vm_snapshot_restore_preview", request);
  const latest = vm.snapshots?.find(({ current }) => current);
  const then = hasMemory && values.memory ? "resumes from the snapshot" : "starts again";
  const changes = `All changes to the disks of ${vm.name} ${latest ? `since snapshot ${latest.name}` : "that no snapshot holds"}`;
  return (
    <ConfirmDialog
      title={`Revert to ${snapshot.name}`}
      submit="Revert"
      description={vm.phase === "running" ? `The VM is powered off, and then ${then}.` : undefined}
      losses={[
        ...(["running", "suspended"].includes(vm.phase) ? [`The memory state of ${vm.name}`] : []),
        ...(data?.irreversible ? [changes] : []),
      ]}
      whyNot={data || error ? undefined : "Checking the effects…"}
      onSubmit={() => withUndo(api("vm_snapshot_restore", request), () => undoRevert(vm))}
    >
      {data?.irreversible ? (
        <Notice tone="warning" title="This cannot be undone">
          {sentence(data.irreversible)}
        </Notice>
      ) : (
        data && <p>{changes} are kept in an undo point.</p>
      )}
      {mayConfigure && !hasMemory && <Checkbox label="Restore hardware" {...bind("hardware")} />}
      {mayConfigure && hasMemory && (
        <Checkbox
          label="Restore memory"
          hint="Otherwise the guest boots as after a power failure."
          {...bind("memory")}
        />
      )}
      {mayConfigure && values.hardware && (
        <Checkbox label="Restore security groups" {...bind("groups")} />
      )}
      {error && <ErrorNotice error={error} />}
      <WarningList title="Warnings" items={data?.warnings ?? []} />
      <WarningList title="Configuration changes" items={data?.changes ?? []} />
      <WarningList title="Not restored" items={data?.not_restored ?? []} />
    </ConfirmDialog>
  );
}
