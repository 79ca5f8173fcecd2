import type { Datastore, DatastoreHost, Pool, SharedLun } from "~/api/generated/schema";
import { ObjectLink } from "~/components/ObjectLink";
import { ActionButton } from "~/components/actions";
import { textColumn } from "~/components/columns";
import { ConditionNotice } from "~/components/notices";
import { formatBytes } from "~/format/units";
import { addLunsAction } from "~/forms/pool-add-luns";
import { Card } from "~/ui/Card";
import { type Column, Table } from "~/ui/Table";

const ACCESS: Record<DatastoreHost["access"], string> = {
  admitted: "Admitted",
  fencing: "Being fenced; its former VMs wait",
  fenced: "Fenced until it returns",
};

interface DatastoreProps {
  pool: Pool;
  settings: SharedLun;
  datastore: Datastore;
}

/** The LUNs of a shared-LUN pool, and the hosts' access to them. */
export function DatastoreCards({ pool, settings, datastore }: DatastoreProps) {
  const adding = datastore.adding ?? [];
  const luns = [...new Set([...settings.luns, ...adding])].map((wwid) => ({
    wwid,
    bytes: pool.status?.luns?.find((lun) => lun.wwid === wwid)?.size_bytes,
  }));
  const lunColumns: Column<(typeof luns)[number]>[] = [
    { header: "WWID", width: "50%", cell: ({ wwid }) => <code>{wwid}</code> },
    { header: "Size", cell: ({ bytes }) => bytes !== undefined && formatBytes(bytes) },
    { header: "State", cell: ({ wwid }) => (adding.includes(wwid) ? "Being added" : "In use") },
  ];
  const hostColumns: Column<DatastoreHost>[] = [
    { header: "Host", cell: ({ host }) => <ObjectLink kind="host" id={host} /> },
    textColumn("Access", ({ host, access }) =>
      access === "admitted" && pool.unreachable_hosts?.includes(host)
        ? "Unreachable, not fenced"
        : ACCESS[access],
    ),
    { header: "Metadata", cell: ({ host }) => host === datastore.metadata_owner && "Owner" },
  ];
  return (
    <>
      <ConditionNotice name="LUNs not added" condition={datastore.add_failure} />
      <Card
        title="LUNs"
        description="The pool grows when you enlarge a LUN on the array, or add a LUN."
        actions={<ActionButton {...addLunsAction(pool, settings)} />}
      >
        <Table label="LUNs" rows={luns} columns={lunColumns} />
      </Card>
      <Card
        title="Fencing"
        description={
          datastore.reservations
            ? "Persistent reservations cut a failed host off before its VMs restart elsewhere."
            : "The LUNs lack persistent reservations, so VMs do not fail over automatically."
        }
      >
        <Table
          label="Host access"
          rows={datastore.hosts}
          columns={hostColumns}
          empty="No host is admitted yet."
        />
      </Card>
    </>
  );
}
