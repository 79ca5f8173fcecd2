import type { ReactNode } from "react";
import { api } from "~/api/client";
import type { EvacuatedVm, EvacuationMethod, Host } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { QueryView } from "~/components/QueryView";
import { nameColumn } from "~/components/columns";
import { sentence } from "~/format/text";
import { Status } from "~/ui/Status";
import { type Column, Table } from "~/ui/Table";
import { MissingCopiesNotice, stopSafely } from "./host-stop";

const METHODS: Record<EvacuationMethod, ReactNode> = {
  live: <Status tone="success">Live migration</Status>,
  suspend: <Status tone="warning">Suspend and resume</Status>,
  blocked: <Status tone="danger">Cannot move</Status>,
};

const columns: Column<EvacuatedVm>[] = [
  { ...nameColumn, width: 170 },
  { header: "Method", width: 180, cell: (vm) => METHODS[vm.method] },
  {
    header: "Destination",
    kind: "wrap",
    cell: ({ to, blocker }) => (
      <>
        {to}
        {blocker && <small>{sentence(blocker.message)}</small>}
      </>
    ),
  },
];

export function HostMaintenanceForm({ host }: { host: Host }) {
  const plan = useApi("host_evacuation_plan", { host: host.id });
  const verb = host.maintenance ? "Retry evacuation" : "Enter maintenance";
  const title = `${verb} on ${host.name}`;
  const send = (force?: 1) =>
    api("host_maintenance_set", { host: host.id, force, body: { on: true } });
  return (
    <FormDialog
      wide
      title={title}
      description="VMs are evacuated in this order, and no VM starts on the host until maintenance ends."
      submit={verb}
      onSubmit={() => stopSafely({ title, host: host.name, send })}
    >
      <MissingCopiesNotice />
      <QueryView query={plan}>
        {({ vms }) => (
          <Table
            label="Evacuation plan"
            rows={vms}
            columns={columns}
            inDialog
            empty="No VMs need to move."
          />
        )}
      </QueryView>
    </FormDialog>
  );
}
