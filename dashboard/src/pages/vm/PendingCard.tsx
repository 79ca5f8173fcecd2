import { vmSubject } from "~/api/availability";
import { api } from "~/api/client";
import type { Vm, VmPendingChange } from "~/api/generated/schema";
import { ActionButton } from "~/components/actions";
import { track } from "~/components/track";
import { sentence } from "~/format/text";
import { PowerDialog } from "~/forms/vm-power";
import { applyPending } from "~/forms/vm-settings/restart";
import { powerAction } from "~/pages/vms/power-actions";
import { REBOOT } from "~/pages/vms/power-verbs";
import { Card } from "~/ui/Card";
import { Status } from "~/ui/Status";
import { type Column, Table } from "~/ui/Table";

const columns: Column<VmPendingChange>[] = [
  {
    header: "Setting",
    kind: "wrap",
    width: "34%",
    phoneWidth: "44%",
    cell: ({ label, problem }) => (
      <>
        <strong>{label}</strong>
        {problem && (
          <div>
            <Status tone="danger">Not applied</Status>
            <div className="muted">{sentence(problem)}</div>
          </div>
        )}
      </>
    ),
  },
  { header: "Current", kind: "wrap", phoneWidth: "auto", cell: (change) => change.old },
  { header: "New", kind: "wrap", phoneWidth: "auto", cell: (change) => change.new },
  { header: "Requested by", kind: "wrap", cell: (change) => change.user },
];

export function PendingCard({ vm }: { vm: Vm }) {
  const discard = () => track("Discard changes", api("vm_pending_discard", { vm: vm.id }));
  const reboot = (
    <PowerDialog
      verb="reboot"
      title={`Reboot ${vm.name}`}
      description="The guest is asked to shut down cleanly, and starts with the pending changes."
      onConfirm={(timeout) => applyPending(vm, timeout)}
    />
  );
  return (
    <Card
      title="Pending until the next start"
      actions={
        <>
          <ActionButton label="Discard" operation="vm_pending_discard" run={discard} />
          <ActionButton subject={vmSubject(vm)} {...powerAction(vm, REBOOT)} dialog={reboot} />
        </>
      }
    >
      <Table
        label="Pending changes"
        rows={vm.pending_changes ?? []}
        columns={columns}
        empty="The pending values are the same as the current values."
      />
    </Card>
  );
}
