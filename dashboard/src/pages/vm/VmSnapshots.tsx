import { CameraIcon, CopyIcon, HistoryIcon, PencilIcon, TimerIcon, Undo2Icon } from "lucide-react";
import { reasonIn, vmSubject } from "~/api/availability";
import { api } from "~/api/client";
import { planned } from "~/api/costs";
import type { Snapshot, SnapshotState, Vm } from "~/api/generated/schema";
import { useWhyNotDestroy } from "~/api/trash";
import { destructiveAction } from "~/components/ConfirmDialog";
import { PhaseStatus } from "~/components/PhaseStatus";
import { type Action, ActionButton, ActionMenu, CreateButton } from "~/components/actions";
import { formatDateTime } from "~/format/time";
import { SnapshotEditForm, SnapshotExpiryForm } from "~/forms/snapshot-create";
import { snapshotAction } from "~/pages/vms/vm-actions";
import { SnapshotRevertForm } from "~/forms/snapshot-revert";
import { VmCloneForm } from "~/forms/vm-clone";
import { Card } from "~/ui/Card";
import { Status } from "~/ui/Status";
import { EmptyState } from "~/ui/placeholders";

const STATES: Record<SnapshotState, string> = {
  off: "Powered off",
  crash_consistent: "Crash-consistent",
  filesystem_consistent: "File systems frozen",
  memory: "With memory",
};

export default function VmSnapshots({ vm }: { vm: Vm }) {
  return (
    <Card
      title="Snapshots"
      actions={<CreateButton {...snapshotAction(vm)} whyNot={reasonIn(vm.can, "snapshot")} />}
    >
      {vm.snapshots?.length ? (
        <ul className="tree card-body">
          <Branches vm={vm} />
        </ul>
      ) : (
        <EmptyState icon={CameraIcon} title="No snapshots yet">
          A snapshot preserves the disks, and optionally the memory, so that you can return to this
          point.
        </EmptyState>
      )}
    </Card>
  );
}

function Branches({ vm, parent }: { vm: Vm; parent?: string }) {
  const whyNotDestroy = useWhyNotDestroy()(vm);
  return vm.snapshots
    ?.filter((snapshot) => (snapshot.parent ?? undefined) === parent)
    .map((snapshot) => (
      <li key={snapshot.name} aria-label={snapshot.name}>
        <div className="row">
          <span className="icon-tile">{snapshot.undo ? <Undo2Icon /> : <CameraIcon />}</span>
          <div className="grow">
            <strong>{snapshot.name}</strong>
            <small>
              {formatDateTime(snapshot.taken_at)} · {STATES[snapshot.state]}
              {snapshot.undo && " · Undo point"}
              {snapshot.schedule && " · Scheduled"}
              {snapshot.expires_at && ` · Expires ${formatDateTime(snapshot.expires_at)}`}
            </small>
            {snapshot.description && (
              <p className="description" dir="auto">
                {snapshot.description}
              </p>
            )}
          </div>
          {snapshot.deleting && <PhaseStatus phase="deleting" />}
          <ActionButton
            label="Clone"
            variant="ghost"
            icon={CopyIcon}
            operation="vm_clone"
            dialog={<VmCloneForm vm={vm} snapshot={snapshot.name} />}
          />
          <ActionMenu
            name={snapshot.name}
            subject={vmSubject(vm)}
            actions={() => snapshotActions(vm, snapshot, whyNotDestroy)}
          />
        </div>
        <ul>
          <Branches vm={vm} parent={snapshot.name} />
          {snapshot.current && (
            <li>
              <div className="row">
                <Status tone="info">You are here</Status>
              </div>
            </li>
          )}
        </ul>
      </li>
    ));
}

function snapshotActions(vm: Vm, snapshot: Snapshot, whyNotDestroy?: string): Action[] {
  const { name } = snapshot;
  const target = { vm: vm.id, snapshot: name };
  return [
    {
      label: "Edit",
      icon: PencilIcon,
      operation: "vm_snapshot_update",
      dialog: <SnapshotEditForm vm={vm} snapshot={snapshot} />,
    },
    {
      label: "Set expiry",
      icon: TimerIcon,
      operation: "vm_snapshot_expiry_set",
      dialog: <SnapshotExpiryForm vm={vm} snapshot={snapshot} />,
    },
    {
      label: "Revert",
      icon: HistoryIcon,
      operation: "vm_snapshot_revert",
      danger: true,
      dialog: <SnapshotRevertForm vm={vm} snapshot={snapshot} />,
    },
    {
      ...destructiveAction({
        name: `snapshot ${name}`,
        operation: "vm_snapshot_delete",
        description: "The current state of the VM does not change. This cannot be undone.",
        requests: [planned("vm_snapshot_delete", target)],
        onSubmit: () => api("vm_snapshot_delete", target),
      }),
      whyNot: snapshot.undo ? whyNotDestroy : undefined,
    },
  ];
}
