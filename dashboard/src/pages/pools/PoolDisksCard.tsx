import { MinusIcon, PlusIcon, ReplaceIcon, Undo2Icon } from "lucide-react";
import { Link } from "wouter";
import { api } from "~/api/client";
import type { Pool, PoolDisk, PoolDiskPhase } from "~/api/generated/schema";
import { useNames } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { type Action, ActionButton, ActionMenu } from "~/components/actions";
import { controlColumn } from "~/components/columns";
import { track } from "~/components/track";
import { humanize, plural, sentence } from "~/format/text";
import { formatBytes } from "~/format/units";
import { PoolDiskReplaceForm, PoolDisksAddForm } from "~/forms/pool-disks";
import { paths } from "~/paths";
import { Card } from "~/ui/Card";
import { Meter } from "~/ui/Meter";
import { Status, type Tone } from "~/ui/Status";
import { type Column, Table } from "~/ui/Table";
import { describeDisk, type DiskGroup, groupByHost } from "./replication";

const TONES: Record<PoolDiskPhase, Tone> = {
  adding: "info",
  online: "success",
  offline: "warning",
  failed: "danger",
  removing: "info",
};

/** Each host's row is followed by the rows of its disks. */
type Row = DiskGroup | PoolDisk;
const disksOf = (row: Row) => ("disks" in row ? row.disks : [row]);
const nameOf = (row: Row) => ("disks" in row ? `the disks of ${row.name}` : describeDisk(row));

const columns: Column<Row>[] = [
  {
    header: "Host and disk",
    kind: "wrap",
    phoneWidth: "auto",
    cell: (row) =>
      "disks" in row ? <HostName {...row} /> : <code className="nested">{row.disk}</code>,
  },
  {
    header: "Status",
    kind: "wrap",
    phoneWidth: 150,
    cell: (row) => ("disks" in row ? countOnline(row.disks) : <DiskStatus {...row} />),
  },
  {
    header: "Size",
    width: 110,
    cell: (row) => formatBytes(disksOf(row).reduce((sum, disk) => sum + disk.size_bytes, 0)),
  },
  {
    header: "Used",
    width: 190,
    cell(row) {
      if ("disks" in row) return "";
      if (row.used_percent == null) return undefined;
      return <Meter label={`Used space of ${describeDisk(row)}`} percent={row.used_percent} />;
    },
  },
];

export function PoolDisksCard({ pool }: { pool: Pool }) {
  const groups = groupByHost(pool.replication?.disks ?? []);
  const menu = controlColumn<Row>((row) => (
    <ActionMenu name={nameOf(row)} actions={() => diskActions(pool, row)} />
  ));
  return (
    <Card
      title="Disks"
      description="The pool needs a majority of its monitors, which it places by itself."
      actions={
        <ActionButton
          label="Add disks"
          icon={PlusIcon}
          operation="pool_disks_change"
          dialog={<PoolDisksAddForm pool={pool} />}
        />
      }
    >
      <Table<Row>
        label="Disks"
        rows={groups.flatMap((group) => [group, ...group.disks])}
        rowKey={(row) => ("disks" in row ? row.host : row.id)}
        columns={[...columns, menu]}
        empty="The pool has no disks."
      />
    </Card>
  );
}

function HostName({ host, name, disks }: DiskGroup) {
  const isMember = useNames("host_list").has(host);
  return (
    <span className="row">
      {isMember ? (
        <Link className="link" href={paths.host(host)}>
          {name}
        </Link>
      ) : (
        <strong>{name}</strong>
      )}
      {disks.some(({ monitor }) => monitor) && <span className="tag">Monitor</span>}
    </span>
  );
}

function countOnline(disks: PoolDisk[]) {
  const online = disks.filter(({ phase }) => phase === "online").length;
  return <span className="muted">{`${online} of ${plural(disks.length, "disk")} online`}</span>;
}

function DiskStatus({ phase, condition }: PoolDisk) {
  return (
    <>
      <Status tone={TONES[phase]}>{humanize(phase)}</Status>
      {condition && <small>{`${sentence(condition.cause)} ${sentence(condition.next)}`}</small>}
    </>
  );
}

function diskActions(pool: Pool, row: Row) {
  const operation = "pool_disks_change";
  const leaving = disksOf(row).filter(({ phase }) => phase === "removing");
  const staying = disksOf(row).filter(({ phase }) => phase !== "removing");
  const ids = (disks: PoolDisk[]) => disks.map(({ id }) => id);
  const actions: Action[] = [];
  if (leaving.length > 0)
    actions.push({
      label: "Cancel removal",
      icon: Undo2Icon,
      operation,
      run: () =>
        track(
          `Keep ${nameOf(row)}`,
          api(operation, { pool: pool.id, body: { keep: ids(leaving) } }),
        ),
    });
  if (staying.length === 0) return actions;
  if (!("disks" in row))
    actions.push({
      label: "Replace",
      icon: ReplaceIcon,
      operation,
      dialog: <PoolDiskReplaceForm pool={pool} old={row} />,
    });
  const remove = destructiveAction({
    verb: "Remove",
    name: nameOf(row),
    icon: MinusIcon,
    operation,
    description:
      "A disk is erased once its data has three copies on other disks. Until then, you can cancel the removal. VMs keep running.",
    losses: staying.map((disk) => `${describeDisk(disk)}, with ${formatBytes(disk.size_bytes)}`),
    onSubmit: () => api(operation, { pool: pool.id, body: { remove: ids(staying) } }),
  });
  return [...actions, "disks" in row ? { ...remove, label: "Remove all disks" } : remove];
}
