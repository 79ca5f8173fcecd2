import { Link } from "wouter";
import type { ImportPlan, ImportPlanVm } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { Page } from "~/components/Page";
import { PhaseStatus } from "~/components/PhaseStatus";
import { QueryView } from "~/components/QueryView";
import { type Action, ActionButton, ActionMenu } from "~/components/actions";
import { menuColumn } from "~/components/columns";
import { ConditionNotice } from "~/components/notices";
import { copiedPercent, describeCopy, totalProgress } from "~/format/copies";
import { sentence } from "~/format/text";
import { formatUptime } from "~/format/time";
import { formatBytes, formatRate, MIB } from "~/format/units";
import { CutoverForm, RetryForm, RollbackForm } from "~/forms/import-cutover";
import { paths } from "~/paths";
import { Card, Properties } from "~/ui/Card";
import { ProgressBar } from "~/ui/Meter";
import { type Column, Table } from "~/ui/Table";
import { useSelection } from "~/ui/use-selection";
import { sourceTextColumn } from "./SourceVmTable";
import { describePhases, MODE_LABELS, PLAN_POLLING, planActions, SourceLink } from "./plans";

const CONDITIONS_MAX = 5;

type Row = ImportPlanVm & { id: string };

const COLUMNS: Column<Row>[] = [
  {
    header: "Name",
    phoneWidth: "auto",
    cell: ({ name, vm }) =>
      vm ? (
        <Link className="link" href={paths.vm(vm)} title={name}>
          {name}
        </Link>
      ) : (
        <strong title={name}>{name}</strong>
      ),
  },
  sourceTextColumn("Source VM", ({ source_name }) => source_name),
  {
    header: "Status",
    width: 160,
    phoneWidth: 120,
    cell: ({ phase, condition }) => (
      <span title={condition ? sentence(condition.cause) : undefined}>
        <PhaseStatus phase={phase} />
      </span>
    ),
  },
  {
    header: "Copied",
    width: 240,
    cell: ({ name, progress }) => (
      <ProgressBar
        label={`Copy of ${name}`}
        percent={copiedPercent(progress)}
        text={`${copiedPercent(progress)}% of ${formatBytes(progress.total_bytes)}`}
      />
    ),
  },
  {
    header: "Rate",
    width: 120,
    cell: ({ progress: { bytes_per_second: rate } }) => (rate == null ? null : formatRate(rate)),
  },
  {
    header: "Time left",
    width: 120,
    cell: ({ progress: { eta_seconds: eta } }) => (eta == null ? null : formatUptime(eta)),
  },
];

export function PlanPage({ id }: { id: string }) {
  const query = useApi("import_plan_get", { plan: id }, PLAN_POLLING);
  const plan = query.data;
  return (
    <Page
      title={plan?.name ?? "Import plan"}
      parent={{ label: "Imports", href: paths.imports }}
      actions={plan && <ActionMenu name={plan.name} actions={() => planActions(plan)} />}
    >
      <QueryView query={query}>{(plan) => <PlanDetails plan={plan} />}</QueryView>
    </Page>
  );
}

function PlanDetails({ plan }: { plan: ImportPlan }) {
  const rows = plan.vms.map((vm) => ({ ...vm, id: vm.source_id }));
  const selection = useSelection(rows);
  const selected = selection.rows.length > 0 ? selection.rows : undefined;
  const limit = plan.bandwidth_mib_per_second;
  return (
    <>
      {(selected ?? rows)
        .filter(({ condition }) => condition)
        .slice(0, CONDITIONS_MAX)
        .map(({ id, name, condition }) => (
          <ConditionNotice key={id} name={name} condition={condition} />
        ))}
      <Card title="Summary">
        <Properties
          values={{
            Source: <SourceLink id={plan.source} />,
            Mode: MODE_LABELS[plan.mode],
            VMs: describePhases(plan),
            Copied: describeCopy(totalProgress(plan.vms)),
            Limits: `${plan.concurrency} at once${limit ? `, ${formatRate(limit * MIB)}` : ""}`,
          }}
        />
      </Card>
      <div className="toolbar">
        {vmActions(plan, selected).map((action) => (
          <ActionButton key={action.label} {...action} />
        ))}
        <span className="count">
          {selected ? `Applies to the ${selected.length} selected` : "Applies to all VMs"}
        </span>
      </div>
      <Table
        label="VMs of the plan"
        rows={rows}
        columns={[selection.column, ...COLUMNS, menuColumn<Row>((vm) => vmActions(plan, [vm]))]}
        rowKey={({ id }) => id}
      />
    </>
  );
}

/** A VM that was rolled back is included only if the user has chosen it. */
function vmActions(plan: ImportPlan, chosen?: ImportPlanVm[]): Action[] {
  const vms = chosen ?? plan.vms.filter(({ phase }) => phase !== "rolled_back");
  const pending = vms.filter(({ phase }) => phase === "pending");
  const stopped = vms.filter(
    ({ phase, vm }) =>
      phase === "failed" || phase === "rolled_back" || (chosen && phase === "done" && !vm),
  );
  const begun = vms.filter(({ phase }) => phase !== "pending");
  return [
    {
      label: "Cut over",
      operation: "import_plan_start",
      whyNot: pending.length > 0 ? undefined : "Only a pending VM can be cut over.",
      dialog: <CutoverForm plan={plan} vms={pending} />,
    },
    {
      label: "Retry",
      operation: "import_plan_retry",
      whyNot: stopped.length > 0 ? undefined : "Select a failed or rolled-back VM.",
      dialog: <RetryForm plan={plan} vms={stopped} />,
    },
    {
      label: "Roll back",
      operation: "import_plan_rollback",
      danger: true,
      whyNot: begun.length > 0 ? undefined : "There is no cutover to roll back.",
      dialog: <RollbackForm plan={plan} vms={begun} />,
    },
  ];
}
