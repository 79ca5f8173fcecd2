// The space of a pool or of local storage, as table columns and as a card.

import type { ReactNode } from "react";
import { Link } from "wouter";
import type { StorageCapacity } from "~/api/generated/schema";
import { availableBytes } from "~/api/storage";
import { type Action, ActionButton } from "~/components/actions";
import { formatBytes } from "~/format/units";
import { paths } from "~/paths";
import { Card, Properties } from "~/ui/Card";
import { Meter } from "~/ui/Meter";
import type { Column } from "~/ui/Table";
import { EmptyLine } from "~/ui/placeholders";

const percentOf = (bytes: number, { total_bytes }: StorageCapacity) => (100 * bytes) / total_bytes;
const usedBytes = (storage: StorageCapacity) => storage.used_bytes ?? 0;
const provisionedBytes = (storage: StorageCapacity) => storage.provisioned_bytes ?? 0;

function provisioned(storage: StorageCapacity) {
  const bytes = provisionedBytes(storage);
  return `${formatBytes(bytes)} (${Math.round(percentOf(bytes, storage))}%)`;
}

const used = (storage: StorageCapacity) => (
  <Meter
    label={`Used space of ${storage.name}`}
    percent={percentOf(usedBytes(storage), storage)}
    text={formatBytes(usedBytes(storage))}
  />
);

export function spaceColumns<Row>(find: (row: Row) => StorageCapacity | undefined) {
  const column = (
    header: string,
    width: number,
    bytes: (storage: StorageCapacity) => number,
    cell: (storage: StorageCapacity) => ReactNode = (storage) => formatBytes(bytes(storage)),
  ): Column<Row> => ({
    header,
    width,
    cell(row) {
      const storage = find(row);
      return storage?.total_bytes ? cell(storage) : undefined;
    },
    sortKey(row) {
      const storage = find(row);
      return storage ? bytes(storage) : -1;
    },
  });
  return [
    column("Capacity", 100, (storage) => storage.total_bytes),
    column("Provisioned", 145, provisionedBytes, provisioned),
    { ...column("Used", 150, usedBytes, used), phoneWidth: 124 },
    { ...column("Available", 105, availableBytes), phoneWidth: 92 },
  ];
}

interface SpaceProps {
  storage?: StorageCapacity;
  /** Whether the storage is on an unreachable host. */
  unreachable?: boolean;
  edit?: Action;
}

export function SpaceCard({ storage, unreachable, edit }: SpaceProps) {
  return (
    <Card title="Space" actions={edit && <ActionButton {...edit} />}>
      {storage?.total_bytes ? (
        <Properties
          values={{
            Capacity: formatBytes(storage.total_bytes),
            Provisioned: provisioned(storage),
            Used: used(storage),
            Trash: !!storage.trash_bytes && (
              <Link className="link" href={paths.trash}>
                {formatBytes(storage.trash_bytes)}
              </Link>
            ),
            Free: formatBytes(storage.free_bytes),
            Available: `${formatBytes(availableBytes(storage))} for new volumes`,
            Provisioning: edit && describeLimit(storage.overcommit_percent),
          }}
        />
      ) : (
        <EmptyLine>
          {unreachable ? "The host is unreachable." : "The storage has not been measured yet."}
        </EmptyLine>
      )}
    </Card>
  );
}

function describeLimit(percent?: number | null) {
  if (!percent) return "Thin, without a limit";
  return percent > 100 ? `Thin, up to ${percent}% of the capacity` : "Reserved in full";
}
