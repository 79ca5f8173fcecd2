import { BellIcon, BellOffIcon, CheckIcon, PencilIcon, UndoIcon } from "lucide-react";
import { api } from "~/api/client";
import type { Alert, AlertRule, AlertSilence, AlertThreshold } from "~/api/generated/schema";
import { POLLED, useApi, useNames } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { ListCard } from "~/components/ListCard";
import { Page } from "~/components/Page";
import { QueryView } from "~/components/QueryView";
import { type Action, ActionMenu } from "~/components/actions";
import { controlColumn, menuColumn, nameColumn, textColumn } from "~/components/columns";
import { track } from "~/components/track";
import { humanize, plural, sentence } from "~/format/text";
import { formatDateTime } from "~/format/time";
import { METRICS, RuleForm, ThresholdForm } from "~/forms/alert-rule-edit";
import { AcknowledgeForm, SilenceForm } from "~/forms/alert-silence";
import { AlertItem } from "~/pages/overview/AlertsCard";
import { SectionTabs } from "~/shell/SectionTabs";
import { Card } from "~/ui/Card";
import type { Column } from "~/ui/Table";
import { unlistedLabel } from "~/ui/choice-fields";
import { EmptyLine } from "~/ui/placeholders";

const menu = <Row,>(name: (row: Row) => string, actions: (row: Row) => Action[]) =>
  controlColumn<Row>((row) => <ActionMenu name={name(row)} actions={() => actions(row)} />);

const silenceColumns: Column<AlertSilence>[] = [
  textColumn("Alerts", silenced),
  textColumn("Reason", ({ spec }) => spec.reason),
  textColumn("Covers", ({ spec }) => (spec.critical ? "All severities" : "Warnings"), 130),
  textColumn("Until", ({ spec }) => formatDateTime(spec.ends_at), 200),
  textColumn("By", ({ by }) => by, 120),
  menu(silenced, ({ id }) => [
    {
      label: "End silence",
      icon: BellIcon,
      operation: "alert_silence_delete",
      run: () => track("End silence", api("alert_silence_delete", { silence: id })),
    },
  ]),
];

const ruleColumns: Column<AlertRule>[] = [
  nameColumn,
  textColumn("Measurement", ({ spec }) => METRICS[spec.metric]),
  textColumn("Warning", ({ spec }) => spec.levels.warning, 100),
  textColumn("Critical", ({ spec }) => spec.levels.critical, 100),
  { header: "VMs", cell: (rule) => <Selection {...rule} /> },
  menuColumn<AlertRule>((rule) => [
    {
      label: "Edit",
      icon: PencilIcon,
      operation: "alert_rule_set",
      dialog: <RuleForm rule={rule} />,
    },
    destructiveAction({
      name: rule.name,
      operation: "alert_rule_delete",
      losses: [`The rule ${rule.name} and its alerts`],
      onSubmit: () => api("alert_rule_delete", { rule: rule.name }),
    }),
  ]),
];

const thresholdColumns: Column<AlertThreshold>[] = [
  textColumn("Alert", ({ kind }) => humanize(kind)),
  textColumn("Warning", ({ levels }) => levels.warning, 100),
  textColumn("Critical", ({ levels }) => levels.critical, 100),
  textColumn("Unit", ({ unit }) => unit, 160),
  menu(
    ({ kind }) => humanize(kind),
    (threshold) => [
      {
        label: "Edit",
        icon: PencilIcon,
        operation: "alert_threshold_set",
        dialog: <ThresholdForm {...threshold} />,
      },
    ],
  ),
];

export function AlertsPage() {
  return (
    <Page title="Alerts" description="Current problems, and what raises or silences an alert.">
      <SectionTabs current="Alerts" />
      <Card title="Current alerts">
        <QueryView query={useApi("alert_list", {}, POLLED)}>
          {({ items }) =>
            items.length === 0 ? (
              <EmptyLine>No active alerts</EmptyLine>
            ) : (
              <ul className="items">
                {items.map((alert) => (
                  <AlertItem key={alert.id} alert={alert}>
                    <ActionMenu name={sentence(alert.message)} actions={() => actions(alert)} />
                  </AlertItem>
                ))}
              </ul>
            )
          }
        </QueryView>
      </Card>
      <ListCard
        title="Silences"
        description="A silenced alert stays listed, but causes no email or webhook request."
        add={{ label: "Add silence", operation: "alert_silence_create", dialog: <SilenceForm /> }}
        query={useApi("alert_silence_list", {}, POLLED)}
        columns={silenceColumns}
        empty="No silences"
      />
      <ListCard
        title="Rules"
        description="Raise alerts about the performance, file systems and snapshots of VMs."
        add={{ label: "Create rule", operation: "alert_rule_set", dialog: <RuleForm /> }}
        query={useApi("alert_rule_list")}
        columns={ruleColumns}
        empty="No rules"
      />
      <ListCard
        title="Built-in thresholds"
        query={useApi("alert_threshold_list")}
        columns={thresholdColumns}
        empty="No thresholds"
      />
    </Page>
  );
}

function actions(alert: Alert): Action[] {
  const body = { alert: alert.id };
  return [
    alert.acknowledgement
      ? {
          label: "Withdraw acknowledgement",
          icon: UndoIcon,
          operation: "alert_unacknowledge",
          run: () => track("Withdraw acknowledgement", api("alert_unacknowledge", { body })),
        }
      : {
          label: "Acknowledge",
          icon: CheckIcon,
          operation: "alert_acknowledge",
          dialog: <AcknowledgeForm alert={alert} />,
        },
    {
      label: "Silence",
      icon: BellOffIcon,
      operation: "alert_silence_create",
      dialog: <SilenceForm alert={alert} />,
    },
  ];
}

function silenced({ spec, object_name }: AlertSilence) {
  const kind = spec.rule ? `Rule ${spec.rule}` : spec.kind && humanize(spec.kind);
  return [kind ?? spec.alert, object_name].filter(Boolean).join(", ");
}

function Selection({ spec }: AlertRule) {
  const { all, projects = [], tags = [], vms = [] } = spec.selection;
  const names = useNames("project_list");
  const parts = [
    ...projects.map((id) => `project ${names.get(id) ?? unlistedLabel(id)}`),
    ...tags.map((tag) => `tag ${tag}`),
    ...(vms.length > 0 ? [plural(vms.length, "VM")] : []),
  ];
  return all ? "All" : parts.join(", ");
}
