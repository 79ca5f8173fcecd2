import { api } from "~/api/client";
import type { BackupSchedule, BackupScheduleSpec } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { useItems } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { timeZoneChoices } from "~/components/TimeZoneField";
import { BackupTargetField } from "~/components/object-fields";
import { NameField } from "~/forms/checked-fields";
import { FieldRow } from "~/ui/Field";
import { Checkbox, SelectField } from "~/ui/choice-fields";
import { NumberField } from "~/ui/number-fields";
import { useForm } from "~/ui/use-form";
import { COUNT, useRetentionFields, useSelectionFields, useTimingFields } from "./schedule-fields";

const BOOT_TEST_SECONDS = 600;

export function BackupScheduleForm({ schedule }: { schedule?: BackupSchedule }) {
  const spec = schedule?.spec;
  const targets = useItems("backup_target_list");
  const { values, bind } = useForm({
    name: spec?.name ?? "",
    target: spec?.target ?? ((targets.length === 1 && targets[0]?.id) || ""),
    // Empty for a fixed offset.
    zone: spec
      ? (spec.time_zone ?? (spec.utc_offset_minutes ? "" : "UTC"))
      : Intl.DateTimeFormat().resolvedOptions().timeZone,
    offset: spec?.utc_offset_minutes ?? 0,
    quiesce: spec?.quiesce ?? true,
    verify: spec?.verify ?? false,
    boot_test: spec?.boot_test ?? false,
    boot_test_seconds: spec?.boot_test_seconds ?? BOOT_TEST_SECONDS,
    paused: spec?.paused ?? false,
  });
  const selection = useSelectionFields({ vms: spec?.vms, tags: spec?.tags, ...schedule?.scope });
  const timing = useTimingFields(spec?.timing);
  const retention = useRetentionFields(
    "Backups",
    "The schedule deletes its other backups. If all numbers are 0, it keeps all.",
    spec?.retention,
  );
  const { zone, offset, ...settings } = values;
  const { vms, tags, ...scope } = selection.value;
  const body: BackupScheduleSpec = {
    ...spec,
    ...settings,
    vms,
    tags,
    scope: scope.all || scope.projects.length > 0 || schedule?.scope ? scope : undefined,
    // A new schedule leaves the default, which is true, to the API.
    quiesce: !schedule && values.quiesce ? undefined : values.quiesce,
    boot_test_seconds: values.boot_test ? values.boot_test_seconds : undefined,
    timing: timing.value,
    // UTC is the default.
    time_zone: zone === "" || (zone === "UTC" && spec?.time_zone !== zone) ? undefined : zone,
    utc_offset_minutes: zone ? 0 : offset,
    retention: retention.value,
  };

  const merged = useMerge(body, schedule, ({ id }) => api("backup_schedule_get", { schedule: id }));
  return (
    <FormDialog
      wide
      title={schedule ? `Edit ${schedule.name}` : "Create schedule"}
      submit={schedule ? "Save" : "Create"}
      whyNot={timing.whyNot}
      onSubmit={async () =>
        schedule
          ? api("backup_schedule_update", { schedule: schedule.id, body: await merged() })
          : api("backup_schedule_create", { body })
      }
    >
      <FieldRow>
        <NameField {...bind("name")} />
        <BackupTargetField {...bind("target")} />
      </FieldRow>
      {selection.fields}
      {timing.fields}
      <FieldRow>
        <SelectField
          label="Time zone"
          none="Fixed UTC offset"
          choices={timeZoneChoices(zone)}
          hint={
            zone
              ? "The schedule follows the zone's daylight saving time."
              : "Ignores daylight saving time."
          }
          {...bind("zone")}
        />
        {!zone && (
          <NumberField
            label="UTC offset (hours)"
            scale={60}
            min={-720}
            max={840}
            {...bind("offset")}
          />
        )}
      </FieldRow>
      {retention.fields}
      <Checkbox label="Freeze file systems with the guest agent" {...bind("quiesce")} />
      <Checkbox label="Verify each new backup before older backups expire" {...bind("verify")} />
      <Checkbox
        label="Test each new backup by booting it"
        hint="Starts a temporary VM without a network and waits for its guest agent."
        {...bind("boot_test")}
      />
      {values.boot_test && (
        <NumberField
          label="Boot test timeout (seconds)"
          max={7200}
          {...bind("boot_test_seconds")}
        />
      )}
      <Checkbox label="Paused" {...bind("paused")} />
    </FormDialog>
  );
}

export function BackupAgeLimitForm({ schedule }: { schedule: BackupSchedule }) {
  const { values: body, bind } = useForm({ days: schedule.max_age_days ?? 0 });
  return (
    <FormDialog
      title={`Set the age limit of ${schedule.name}`}
      description="Deletes older backups, including the last ones of deleted VMs. Pinned backups and the newest backup of each existing VM are kept."
      onSubmit={() => api("backup_schedule_age_limit_set", { schedule: schedule.id, body })}
    >
      <NumberField label="Days" hint="0 for no limit." {...COUNT} {...bind("days")} />
    </FormDialog>
  );
}
