import type { HostPaths, PoolPath } from "~/api/generated/schema";
import { ObjectLink } from "~/components/ObjectLink";
import { textColumn } from "~/components/columns";
import { sentence } from "~/format/text";
import { Card } from "~/ui/Card";
import { type Column, Table } from "~/ui/Table";

type Row = PoolPath & { host: string };

const STATES: Record<PoolPath["state"], string> = {
  connecting: "Connecting",
  active: "Active",
  failed: "Failed",
  unused: "Unused",
};

const COLUMNS: Column<Row>[] = [
  { header: "Host", cell: (path) => <ObjectLink kind="host" id={path.host} /> },
  textColumn("Portal", (path) => path.portal),
  textColumn("State", (path) => STATES[path.state], 110),
  { header: "Cause", width: "40%", cell: (path) => path.cause && sentence(path.cause) },
];

export function PathsCard({ hosts }: { hosts: HostPaths[] }) {
  const rows = hosts.flatMap(({ host, paths }) => paths.map((path) => ({ ...path, host })));
  return (
    <Card title="Paths" description="A host continues on its other paths when one fails.">
      <Table label="Paths" rows={rows} columns={COLUMNS} />
    </Card>
  );
}
