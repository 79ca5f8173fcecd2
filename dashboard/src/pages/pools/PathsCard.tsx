import type { Pool, PoolPath } from "~/api/generated/schema";
import { ObjectLink } from "~/components/ObjectLink";
import { textColumn } from "~/components/columns";
import { sentence } from "~/format/text";
import { Card } from "~/ui/Card";
import { type Column, Table } from "~/ui/Table";

type Row = Omit<PoolPath, "state"> & { host: string; state: PoolPath["state"] | "unreachable" };

const STATES: Record<Row["state"], string> = {
  connecting: "Connecting",
  active: "Active",
  failed: "Failed",
  unused: "Unused",
  unreachable: "Unknown",
};

const COLUMNS: Column<Row>[] = [
  { header: "Host", cell: (path) => <ObjectLink kind="host" id={path.host} /> },
  textColumn("Portal", (path) => path.portal),
  textColumn("State", (path) => STATES[path.state], 110),
  { header: "Cause", width: "40%", cell: (path) => path.cause && sentence(path.cause) },
];

const UNREACHABLE = {
  portal: "All",
  state: "unreachable",
  cause: "the host is unreachable",
} as const;

export function PathsCard({ pool }: { pool: Pool }) {
  const unreachable = "lvm_thin" in pool.kind ? [] : (pool.unreachable_hosts ?? []);
  const rows: Row[] = [
    ...(pool.paths ?? []).flatMap(({ host, paths }) => paths.map((path) => ({ ...path, host }))),
    ...unreachable.map((host) => ({ ...UNREACHABLE, host })),
  ];
  if (rows.length === 0) return null;
  return (
    <Card title="Paths" description="A host continues on its other paths when one fails.">
      <Table label="Paths" rows={rows} columns={COLUMNS} />
    </Card>
  );
}
