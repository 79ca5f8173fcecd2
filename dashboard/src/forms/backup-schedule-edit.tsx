import { api } from "~/api/client";
import type { BackupRetention, BackupSchedule, BackupScheduleSpec } from "~/api/generated/schema";
import { useItems } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { timeZoneChoices } from "~/components/TimeZoneField";
import { BackupTargetField } from "~/components/object-fields";
import { formatClock, WEEKDAYS } from "~/format/schedules";
import { humanize, splitList } from "~/format/text";
import { NameField, TagsField } from "~/forms/checked-fields";
import { FieldRow } from "~/ui/Field";
import { SearchableChecks } from "~/ui/SearchableChecks";
import { Checkbox, CheckboxGroup, namedChoices, SelectField } from "~/ui/choice-fields";
import { NumberField } from "~/ui/number-fields";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

const DAYS = WEEKDAYS.map((value) => ({ value, label: humanize(value) }));
const KEEP_NONE = { keep_last: 0, keep_daily: 0, keep_weekly: 0, keep_monthly: 0 };
const KEEP_DEFAULT = { keep_daily: 7, keep_weekly: 4, keep_monthly: 6 };
const BOOT_TEST_SECONDS = 600;
const COUNT = { min: 0, max: 65535 };

export function BackupScheduleForm({ schedule }: { schedule?: BackupSchedule }) {
  const spec = schedule?.spec;
  const targets = useItems("backup_target_list");
  const vms = useItems("vm_list");
  const daily = spec && "daily" in spec.timing ? spec.timing.daily : undefined;
  const interval = spec && "interval" in spec.timing ? spec.timing.interval : undefined;
  const { values, bind } = useForm({
    name: spec?.name ?? "",
    target: spec?.target ?? ((targets.length === 1 && targets[0]?.id) || ""),
    vms: spec?.vms ?? [],
    tags: spec?.tags?.join(", ") ?? "",
    repeat: (interval ? "interval" : "daily") as "interval" | "daily",
    time: daily ? formatClock(daily.hour, daily.minute) : "02:00",
    days: (daily?.weekdays?.length ? daily.weekdays : WEEKDAYS) as string[],
    minutes: interval?.minutes ?? 60,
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
  const retention = useForm<Required<BackupRetention>>({
    ...KEEP_NONE,
    ...(spec ? spec.retention : KEEP_DEFAULT),
  });
  const { repeat, time, days, minutes, tags, zone, offset, ...settings } = values;
  const [hour = 0, minute = 0] = time.split(":").map(Number);
  const weekdays = days.length < WEEKDAYS.length ? WEEKDAYS.filter((it) => days.includes(it)) : [];
  const body: BackupScheduleSpec = {
    ...spec,
    ...settings,
    tags: splitList(tags),
    // Hosts of older versions do not know the setting.
    boot_test_seconds: values.boot_test ? values.boot_test_seconds : undefined,
    timing: repeat === "daily" ? { daily: { hour, minute, weekdays } } : { interval: { minutes } },
    // UTC is the default, which hosts of older versions also support.
    time_zone: zone === "" || (zone === "UTC" && spec?.time_zone !== zone) ? undefined : zone,
    utc_offset_minutes: zone ? 0 : offset,
    retention: retention.values,
  };

  return (
    <FormDialog
      wide
      title={schedule ? `Edit ${schedule.name}` : "Create schedule"}
      submit={schedule ? "Save" : "Create"}
      whyNot={repeat === "daily" && days.length === 0 ? "Select at least one day." : undefined}
      onSubmit={() =>
        schedule
          ? api("backup_schedule_update", { schedule: schedule.id, body })
          : api("backup_schedule_create", { body })
      }
    >
      <FieldRow>
        <NameField {...bind("name")} />
        <BackupTargetField {...bind("target")} />
      </FieldRow>
      <SearchableChecks label="VMs" choices={namedChoices(vms)} {...bind("vms")} />
      <TagsField
        hint="Also backs up every VM that has one of these tags. Separate tags with commas."
        {...bind("tags")}
      />
      <FieldRow>
        <SelectField
          label="Repeat"
          choices={{ daily: "At a time of day", interval: "At an interval" }}
          {...bind("repeat")}
        />
        {repeat === "daily" ? (
          <TextField label="Time" type="time" {...bind("time")} />
        ) : (
          <NumberField label="Interval (minutes)" max={10080} {...bind("minutes")} />
        )}
      </FieldRow>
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
      {repeat === "daily" && <CheckboxGroup inline label="Days" choices={DAYS} {...bind("days")} />}
      <fieldset>
        <legend>Backups to keep for each VM</legend>
        <FieldRow>
          <NumberField label="Newest" {...COUNT} {...retention.bind("keep_last")} />
          <NumberField label="Daily" {...COUNT} {...retention.bind("keep_daily")} />
          <NumberField label="Weekly" {...COUNT} {...retention.bind("keep_weekly")} />
          <NumberField label="Monthly" {...COUNT} {...retention.bind("keep_monthly")} />
        </FieldRow>
        <small>The schedule deletes its other backups. If all numbers are 0, it keeps all.</small>
      </fieldset>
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
