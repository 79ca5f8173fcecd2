import { LockIcon } from "lucide-react";
import { Link } from "wouter";
import { useAccess } from "~/api/access";
import type { Volume } from "~/api/generated/schema";
import { useAllowed, useNames } from "~/api/queries";
import { ObjectLink } from "~/components/ObjectLink";
import { PhaseStatus } from "~/components/PhaseStatus";
import { createdColumn, menuColumn, nameColumn, phaseColumn } from "~/components/columns";
import { moveToProjectAction } from "~/components/ownership";
import { copiedPercent, describeCopy, volumeProgress } from "~/format/copies";
import { formatBytes, formatMib } from "~/format/units";
import { paths } from "~/paths";
import type { Column } from "~/ui/Table";
import { deleteVolumeAction, volumeActions } from "./volume-actions";

export const volumeNameColumn: Column<Volume> = {
  ...nameColumn,
  cell: (volume) => (
    <>
      {volume.encrypted && (
        <LockIcon className="name-icon" role="img" aria-label="Encrypted">
          <title>Encrypted</title>
        </LockIcon>
      )}
      {nameColumn.cell(volume)}
    </>
  ),
};

export const volumeSizeColumn: Column<Volume> = {
  header: "Size",
  width: 120,
  cell: ({ size }) => formatMib(size),
  sortKey: ({ size }) => size,
};

export const volumeUsedColumn: Column<Volume> = {
  header: "Used",
  width: 110,
  cell: ({ used_bytes }) => (used_bytes == null ? undefined : formatBytes(used_bytes)),
  sortKey: ({ used_bytes }) => used_bytes ?? -1,
};

export const volumeLocationColumn: Column<Volume> = {
  header: "Location",
  cell: (volume) => <Location volume={volume} />,
};

function Location({ volume: { pool, host } }: { volume: Volume }) {
  const hosts = useNames("host_list");
  const offered = useAccess()?.pools?.find(({ id }) => id === pool);
  if (!useAllowed()("host_list")) return pool ? (offered?.name ?? "Storage pool") : "Local storage";
  return pool ? (
    <ObjectLink kind="pool" id={pool} />
  ) : (
    <Link href={paths.localStorage(host)}>Local on {hosts.get(host) ?? "a removed host"}</Link>
  );
}

function VolumeStatus({ volume }: { volume: Volume }) {
  const progress = volume.phase === "ready" && volumeProgress(volume);
  if (!progress) return <PhaseStatus phase={volume.move_task ? "moving" : volume.phase} />;
  return (
    <span title={describeCopy(progress)}>
      <PhaseStatus phase={volume.copy?.halted ? "halted" : `${copiedPercent(progress)}% copied`} />
    </span>
  );
}

export const volumeColumns: Column<Volume>[] = [
  { ...volumeNameColumn, phoneWidth: "auto" },
  {
    ...phaseColumn,
    phoneWidth: 104,
    cell: (volume) => <VolumeStatus volume={volume} />,
  },
  { ...volumeSizeColumn, phoneWidth: 84 },
  volumeUsedColumn,
  volumeLocationColumn,
  {
    header: "Attached to",
    cell: ({ attached_to }) => attached_to && <ObjectLink kind="vm" id={attached_to} />,
  },
  createdColumn,
  menuColumn(
    (volume) => [
      ...volumeActions(volume),
      moveToProjectAction("volume", volume),
      deleteVolumeAction(volume),
    ],
    "volume",
  ),
];

/** For the volumes of one pool or local storage. */
export const storedVolumeColumns = volumeColumns.filter((it) => it !== volumeLocationColumn);
