import { PinIcon } from "lucide-react";
import { useBackupTargets } from "~/api/access";
import type { VmBackup } from "~/api/generated/schema";
import { useApi, useNames } from "~/api/queries";
import { PhaseStatus } from "~/components/PhaseStatus";
import { RelativeTime } from "~/components/RelativeTime";
import { menuColumn, phaseColumn, textColumn } from "~/components/columns";
import { ConditionNotice } from "~/components/notices";
import { sentence } from "~/format/text";
import { formatDateTime, formatDuration } from "~/format/time";
import { formatBytes, formatMib } from "~/format/units";
import { Properties } from "~/ui/Card";
import { InfoDialog, openDialog } from "~/ui/Dialog";
import { ProgressBar } from "~/ui/Meter";
import { Status } from "~/ui/Status";
import type { Column } from "~/ui/Table";
import { backupActions } from "./backup-actions";

const sizeOf = ({ disks }: VmBackup) => disks.reduce((sum, { size }) => sum + size, 0);

const bootTestColumn: Column<VmBackup> = { header: "Boot test", width: 110, cell: bootTestStatus };

const columns: Column<VmBackup>[] = [
  textColumn("VM", ({ vm_name }) => vm_name),
  {
    header: "Time",
    width: 240,
    cell: (backup) => (
      <span className="row">
        <button
          type="button"
          className="link"
          onClick={() => openDialog(<BackupDialog backup={backup} />)}
        >
          {formatDateTime(backup.created_at)}
        </button>
        {backup.protected && <PinIcon role="img" aria-label="Pinned" />}
        {backup.protection_pending && <small>Pin change pending</small>}
        {backup.freeze_failed && <small>Freeze failed</small>}
      </span>
    ),
    sortKey: ({ created_at }) => created_at,
  },
  {
    ...phaseColumn,
    width: 150,
    cell: ({ phase, task }) =>
      task && phase !== "queued" ? <Progress task={task} /> : <PhaseStatus phase={phase} />,
  },
  { header: "Target", cell: ({ target }) => <TargetName id={target} /> },
  {
    header: "Disk size",
    width: 110,
    cell: (backup) => (backup.disks.length > 0 ? formatMib(sizeOf(backup)) : undefined),
    sortKey: sizeOf,
  },
  {
    header: "Verified",
    width: 130,
    cell: ({ verified_at }) => verified_at && <RelativeTime at={verified_at} />,
    sortKey: ({ verified_at }) => verified_at ?? 0,
  },
  bootTestColumn,
  textColumn("Notes", ({ notes }) => notes || undefined),
  menuColumn(backupActions),
];

const untestedColumns = columns.filter((column) => column !== bootTestColumn);

/** The column of boot tests appears only if one of the backups has a test. */
export const backupColumns = (backups: VmBackup[] = []) =>
  backups.some((it) => it.boot_test || it.boot_test_pending) ? columns : untestedColumns;

export function TargetName({ id }: { id: string }) {
  const target = useBackupTargets().find((it) => it.id === id);
  return target?.name ?? <code className="muted">{id.slice(-8)}</code>;
}

function Progress({ task }: { task: string }) {
  const percent = useApi("task_get", { task }).data?.progress ?? 0;
  return <ProgressBar label="Task progress" percent={percent} />;
}

function bootTestStatus({ boot_test: test, boot_test_pending }: VmBackup) {
  if (!test) return boot_test_pending ? <Status tone="info">Pending</Status> : undefined;
  return (
    <Status tone={test.passed ? "success" : "danger"}>{test.passed ? "Passed" : "Failed"}</Status>
  );
}

function describeBootTest(backup: VmBackup) {
  const { boot_test: test } = backup;
  if (!test) return bootTestStatus(backup);
  return (
    <>
      {bootTestStatus(backup)}
      <div>
        {formatDateTime(test.at)}: {sentence(test.message)}
      </div>
    </>
  );
}

function BackupDialog({ backup }: { backup: VmBackup }) {
  const { stats, snapshot } = backup;
  const schedule = useNames("backup_schedule_list").get(backup.schedule ?? "");
  return (
    <InfoDialog title={backup.name}>
      <ConditionNotice condition={backup.condition} />
      <Properties
        values={{
          Time: formatDateTime(backup.created_at),
          Target: <TargetName id={backup.target} />,
          Schedule: schedule,
          Disks: backup.disks.map(({ name, size }) => `${name} (${formatMib(size)})`).join("\n"),
          "Shared folders": backup.folders?.join("\n"),
          "File systems": backup.freeze_failed
            ? "Not frozen, because the guest agent failed"
            : snapshot && (backup.quiesced ? "Frozen by the guest agent" : "Not frozen"),
          Read:
            stats && `${formatBytes(stats.read_bytes)}${stats.incremental ? ", incremental" : ""}`,
          "Added to the target": stats && formatBytes(stats.stored_bytes),
          Duration: stats && formatDuration(stats.duration_ms),
          "Boot test": describeBootTest(backup),
          "restic snapshot": snapshot && <code>{snapshot}</code>,
          Notes: backup.notes,
        }}
      />
    </InfoDialog>
  );
}
