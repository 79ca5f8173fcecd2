import { api } from "~/api/client";
import type { AlertMetric, AlertRule, AlertThreshold } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { useItems } from "~/api/queries";
import { useClusterChoices } from "~/api/sites";
import { FormDialog } from "~/components/FormDialog";
import { humanize, splitList } from "~/format/text";
import { FieldRow } from "~/ui/Field";
import { SearchableChecks } from "~/ui/SearchableChecks";
import { Checkbox, namedChoices, SelectField } from "~/ui/choice-fields";
import { NumberField, OptionalNumberField } from "~/ui/number-fields";
import { useForm } from "~/ui/use-form";
import { NameField, TagsField } from "./checked-fields";

export const METRICS: Record<AlertMetric, string> = {
  cpu_percent: "CPU use (%)",
  cpu_wait_percent: "CPU wait (%)",
  cpu_throttled_percent: "CPU throttling (%)",
  memory_stall_percent: "Memory stalls (%)",
  disk_latency_ms: "Disk latency (ms)",
  disk_iops: "Disk requests (IOPS)",
  disk_mib_per_second: "Disk throughput (MiB/s)",
  disk_throttled_percent: "Disk throttling (%)",
  network_mib_per_second: "Network throughput (MiB/s)",
  network_drops_per_second: "Dropped frames (per second)",
  network_throttled_percent: "Network throttling (%)",
  pool_latency_ms: "Pool latency (ms)",
  file_system_percent: "Fullest guest file system (%)",
  snapshot_age_hours: "Snapshot age (hours)",
};

export function RuleForm({ rule }: { rule?: AlertRule }) {
  const selection = rule?.spec.selection;
  const { values, bind } = useForm({
    name: rule?.name ?? "",
    metric: rule?.spec.metric ?? "cpu_wait_percent",
    warning: rule?.spec.levels.warning,
    critical: rule?.spec.levels.critical,
    seconds: rule?.spec.seconds ?? 300,
    all: !selection || Boolean(selection.all),
    tags: selection?.tags?.join(", ") ?? "",
    projects: selection?.projects ?? [],
    vms: selection?.vms ?? [],
  });
  const vmChoices = useClusterChoices("vm_list");
  const projectChoices = namedChoices(useItems("project_list"));
  const { name, metric, warning, critical, seconds, all, projects, vms } = values;
  const others = useItems("alert_rule_list");
  const body = {
    metric,
    seconds,
    levels: { warning, critical },
    selection: all ? { all } : { tags: splitList(values.tags), projects, vms },
  };
  const merged = useMerge(body, rule, ({ name }) => api("alert_rule_get", { rule: name }));
  return (
    <FormDialog
      title={rule ? `Edit rule ${rule.name}` : "Create rule"}
      onSubmit={async () => api("alert_rule_set", { rule: name, body: await merged() })}
    >
      {!rule && <NameField taken={others} {...bind("name")} />}
      <SelectField label="Measurement" choices={METRICS} {...bind("metric")} />
      <FieldRow>
        <OptionalNumberField label="Warning" {...bind("warning")} />
        <OptionalNumberField label="Critical" {...bind("critical")} />
      </FieldRow>
      {metric !== "snapshot_age_hours" && (
        <NumberField
          label="Duration (seconds)"
          hint="How long a threshold must be reached before the alert is raised."
          min={0}
          max={86400}
          {...bind("seconds")}
        />
      )}
      <Checkbox label="Watch all VMs" {...bind("all")} />
      {!all && (
        <>
          <TagsField hint="With tags and projects, a VM must match both." {...bind("tags")} />
          <SearchableChecks label="Projects" choices={projectChoices} {...bind("projects")} />
          <SearchableChecks label="Individual VMs" choices={vmChoices} {...bind("vms")} />
        </>
      )}
    </FormDialog>
  );
}

export function ThresholdForm({ kind, unit, levels, defaults }: AlertThreshold) {
  const { values, bind } = useForm(levels);
  const field = (label: string, key: "warning" | "critical") =>
    defaults[key] && (
      <OptionalNumberField
        label={`${label} (${unit})`}
        placeholder={String(defaults[key])}
        {...bind(key)}
      />
    );
  const merged = useMerge(
    values,
    levels,
    async () => (await api("alert_threshold_list")).items.find((it) => it.kind === kind)?.levels,
  );
  return (
    <FormDialog
      title={`Edit threshold: ${humanize(kind)}`}
      description="Empty a field to restore its default."
      onSubmit={async () => api("alert_threshold_set", { kind, body: await merged() })}
    >
      <FieldRow>
        {field("Warning", "warning")}
        {field("Critical", "critical")}
      </FieldRow>
    </FormDialog>
  );
}
