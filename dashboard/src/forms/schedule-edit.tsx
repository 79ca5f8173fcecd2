import { api } from "~/api/client";
import type { Schedule, ScheduleAction, ScheduleSpec } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { FormDialog } from "~/components/FormDialog";
import { timeZoneChoices } from "~/components/TimeZoneField";
import { NameField } from "~/forms/checked-fields";
import { FieldRow } from "~/ui/Field";
import { Checkbox, SelectField } from "~/ui/choice-fields";
import { OptionalNumberField } from "~/ui/number-fields";
import { useForm } from "~/ui/use-form";
import { useRetentionFields, useSelectionFields, useTimingFields } from "./schedule-fields";
import { ExpiryField } from "./snapshot-create";

export const ACTIONS: Record<ScheduleAction, string> = {
  snapshot: "Take snapshot",
  start: "Start",
  stop: "Shut down",
  reboot: "Reboot",
};

export function ScheduleForm({ schedule }: { schedule?: Schedule }) {
  const spec = schedule?.spec;
  const { values, bind } = useForm({
    name: spec?.name ?? "",
    action: spec?.action ?? "snapshot",
    time_zone: spec ? (spec.time_zone ?? "UTC") : Intl.DateTimeFormat().resolvedOptions().timeZone,
    expire: spec?.expire_seconds ?? null,
    timeout: spec?.timeout_seconds ?? null,
    quiesce: spec?.quiesce ?? true,
    paused: spec?.paused ?? false,
    take_over: false,
  });
  const selection = useSelectionFields(spec?.selection);
  const timing = useTimingFields(spec?.timing);
  const retention = useRetentionFields(
    "Snapshots",
    "At most 10 in all. Lowering a number deletes the schedule's surplus snapshots at once.",
    spec ? spec.retention : { keep_last: 7 },
  );
  const { expire, timeout, quiesce, time_zone, ...settings } = values;
  const snapshots = values.action === "snapshot";
  const powersOff = values.action === "stop" || values.action === "reboot";
  const body: ScheduleSpec = {
    ...settings,
    selection: selection.value,
    timing: timing.value,
    time_zone: time_zone === "UTC" && spec?.time_zone !== "UTC" ? undefined : time_zone,
    ...(snapshots && { retention: retention.value, expire_seconds: expire ?? 0, quiesce }),
    ...(powersOff && { timeout_seconds: timeout ?? 0 }),
  };

  const merged = useMerge(body, schedule, ({ id }) => api("schedule_get", { schedule: id }));
  return (
    <FormDialog
      wide
      title={schedule ? `Edit ${schedule.name}` : "Create schedule"}
      submit={schedule ? "Save" : "Create"}
      whyNot={timing.whyNot}
      onSubmit={async () =>
        schedule
          ? api("schedule_update", { schedule: schedule.id, body: await merged() })
          : api("schedule_create", { body })
      }
    >
      <FieldRow>
        <NameField {...bind("name")} />
        {!schedule && <SelectField label="Action" choices={ACTIONS} {...bind("action")} />}
      </FieldRow>
      {selection.fields}
      {timing.fields}
      <SelectField label="Time zone" choices={timeZoneChoices(time_zone)} {...bind("time_zone")} />
      {snapshots && (
        <>
          {retention.fields}
          <ExpiryField {...bind("expire")} />
          <Checkbox label="Freeze file systems with the guest agent" {...bind("quiesce")} />
        </>
      )}
      {powersOff && (
        <OptionalNumberField
          label="Power off after (minutes)"
          hint="Powers off a guest that has not shut down by then. Unsaved data is lost."
          placeholder="Never"
          scale={60}
          min={60}
          max={86_400}
          {...bind("timeout")}
        />
      )}
      <Checkbox label="Paused" {...bind("paused")} />
      {schedule && (
        <Checkbox
          label="Become the owner"
          hint="The schedule then acts with your rights."
          {...bind("take_over")}
        />
      )}
    </FormDialog>
  );
}
