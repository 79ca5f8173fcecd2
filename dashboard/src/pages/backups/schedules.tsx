import { CalendarClockIcon, PencilIcon, PlayIcon } from "lucide-react";
import { api } from "~/api/client";
import { planned } from "~/api/costs";
import type { BackupSchedule } from "~/api/generated/schema";
import { useApi, useItems } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { ObjectList } from "~/components/ObjectList";
import { PhaseStatus } from "~/components/PhaseStatus";
import { RelativeTime } from "~/components/RelativeTime";
import type { Action } from "~/components/actions";
import { menuColumn, nameColumn, textColumn } from "~/components/columns";
import { track } from "~/components/track";
import { describeRetention, describeTiming } from "~/format/schedules";
import { plural, sentence } from "~/format/text";
import { BackupAgeLimitForm, BackupScheduleForm } from "~/forms/backup-schedule-edit";
import { Status } from "~/ui/Status";
import type { Column } from "~/ui/Table";
import { TargetName } from "./backup-columns";

export const runColumns: Column<Pick<BackupSchedule, "last_run_at" | "next_run_at">>[] = [
  {
    header: "Last run",
    width: 130,
    cell: ({ last_run_at }) => last_run_at && <RelativeTime at={last_run_at} />,
  },
  {
    header: "Next run",
    width: 130,
    cell: ({ next_run_at }) =>
      next_run_at ? <RelativeTime at={next_run_at} /> : <PhaseStatus phase="paused" />,
  },
];

const columns: Column<BackupSchedule>[] = [
  { ...nameColumn, kind: "wrap", cell: (schedule) => <ScheduleName {...schedule} /> },
  { header: "Runs", kind: "wrap", width: "20%", cell: ({ spec }) => describeTiming(spec) },
  textColumn("VMs", ({ selected_vms }) => selected_vms.length, 80),
  textColumn("Waiting", ({ waiting_vms }) => waiting_vms?.length ?? 0, 80),
  { header: "Target", cell: ({ spec }) => <TargetName id={spec.target} /> },
  {
    header: "Keeps",
    kind: "wrap",
    cell: ({ spec, max_age_days: days }) =>
      describeRetention(spec.retention) + (days ? `, up to ${days} d` : ""),
  },
  ...runColumns,
  menuColumn(scheduleActions),
];

export const createScheduleAction: Action = {
  label: "Create schedule",
  operation: "backup_schedule_create",
  dialog: <BackupScheduleForm />,
};

export function ScheduleList() {
  return (
    <ObjectList
      noun="schedule"
      icon={CalendarClockIcon}
      query={useApi("backup_schedule_list")}
      columns={columns}
      empty="A schedule backs up VMs by name, tag or project, and deletes their expired backups."
    />
  );
}

function ScheduleName({ id, name, last_run_at }: BackupSchedule) {
  const failed = useItems("vm_backup_list").filter(
    (it) => it.schedule === id && it.phase === "failed" && it.created_at >= (last_run_at ?? 0),
  );
  return (
    <>
      <strong>{name}</strong>
      {failed.length > 0 && (
        <div>
          <Status tone="danger">{plural(failed.length, "backup")} failed</Status>
        </div>
      )}
    </>
  );
}

function scheduleActions(schedule: BackupSchedule): Action[] {
  const { id, name } = schedule;
  return [
    {
      label: "Run now",
      icon: PlayIcon,
      operation: "backup_schedule_run",
      run: () => track(`Run ${name}`, run(id)),
    },
    {
      label: "Edit",
      icon: PencilIcon,
      operation: "backup_schedule_update",
      dialog: <BackupScheduleForm schedule={schedule} />,
    },
    {
      label: "Set age limit",
      icon: CalendarClockIcon,
      operation: "backup_schedule_age_limit_set",
      dialog: <BackupAgeLimitForm schedule={schedule} />,
    },
    destructiveAction({
      name,
      operation: "backup_schedule_delete",
      description: "The schedule's backups are kept and no longer expire.",
      requests: [planned("backup_schedule_delete", { schedule: id })],
      onSubmit: () => api("backup_schedule_delete", { schedule: id }),
    }),
  ];
}

/** A run that skipped VMs is reported as a failure, although its other backups continue. */
async function run(id: string) {
  const { schedule, backups } = await api("backup_schedule_run", { schedule: id });
  if (schedule.condition) throw new Error(sentence(schedule.condition.cause));
  return { tasks: backups.flatMap(({ task }) => task ?? []) };
}
