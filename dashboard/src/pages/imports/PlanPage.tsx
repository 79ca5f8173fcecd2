import { Link } from "wouter";
import type { ImportPlan, ImportPlanVm } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { Page } from "~/components/Page";
import { QueryView } from "~/components/QueryView";
import { type Action, ActionButton, ActionMenu } from "~/components/actions";
import { menuColumn } from "~/components/columns";
import { describeCopy, totalProgress } from "~/format/copies";
import { plural } from "~/format/text";
import { formatRate, MIB } from "~/format/units";
import {
  CancelCutoverForm,
  RetryForm,
  RollbackForm,
  StartForm,
  WarmCutoverForm,
} from "~/forms/import-cutover";
import { paths } from "~/paths";
import { Card, Properties } from "~/ui/Card";
import { Table } from "~/ui/Table";
import { useSelection } from "~/ui/use-selection";
import { PlanVmDialog, PlanVmNotices } from "./PlanVmDialog";
import { mainProblem, PLAN_COLUMNS, WARM_PLAN_COLUMNS } from "./plan-columns";
import { describePhases, MODE_LABELS, PLAN_POLLING, planActions, SourceLink } from "./plans";

const CONDITIONS_MAX = 5;

type Row = ImportPlanVm & { id: string; index: number };

/** Warnings and routine waits must not displace the notice of a failure. */
const urgency = ({ phase, cutover_error, condition }: ImportPlanVm) =>
  phase === "failed" || cutover_error ? 2 : condition ? 1 : 0;

export function PlanPage({ id }: { id: string }) {
  const query = useApi("import_plan_get", { plan: id }, PLAN_POLLING);
  const plan = query.data;
  return (
    <Page
      title={plan?.name ?? "Import plan"}
      parent={{ label: "Imports", href: paths.imports }}
      actions={plan && <ActionMenu name={plan.name} actions={() => planActions(plan)} />}
    >
      <QueryView query={query}>{(plan) => <PlanDetails id={id} plan={plan} />}</QueryView>
    </Page>
  );
}

function PlanDetails({ id, plan }: { id: string; plan: ImportPlan }) {
  const rows = plan.vms.map((vm, index) => ({ ...vm, id: vm.source_id, index }));
  const selection = useSelection(rows);
  const selected = selection.rows.length > 0 ? selection.rows : undefined;
  const limit = plan.bandwidth_mib_per_second;
  const snapshots = plan.vms.flatMap((vm) => vm.snapshots ?? []).length;
  const menu = menuColumn<Row>((vm) => [
    { label: "Details", dialog: <PlanVmDialog plan={id} index={vm.index} /> },
    ...vmActions(plan, [vm]),
  ]);
  return (
    <>
      {(selected ?? rows)
        .filter(mainProblem)
        .sort((a, b) => urgency(b) - urgency(a))
        .slice(0, CONDITIONS_MAX)
        .map((vm) => (
          <PlanVmNotices key={vm.id} vm={vm} />
        ))}
      <Card title="Summary">
        <Properties
          values={{
            Source: <SourceLink id={plan.source} />,
            Mode: MODE_LABELS[plan.mode],
            VMs: describePhases(plan),
            Copied: describeCopy(totalProgress(plan.vms)),
            Limits: `${plan.concurrency} at once${limit ? `, ${formatRate(limit * MIB)}` : ""}`,
            "On the source": snapshots > 0 && (
              <Link href={paths.importsTab("source-snapshots")}>
                {plural(snapshots, "snapshot")}
              </Link>
            ),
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
      <Table<Row>
        label="VMs of the plan"
        rows={rows}
        columns={[selection.column, ...(plan.warm ? WARM_PLAN_COLUMNS : PLAN_COLUMNS), menu]}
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
  const isWarm = plan.warm === true;
  return [
    {
      label: isWarm ? "Start copy" : "Cut over",
      operation: "import_plan_start",
      whyNot: pending.length > 0 ? undefined : "Select a pending VM.",
      dialog: <StartForm plan={plan} vms={pending} />,
    },
    ...(isWarm ? cutoverActions(plan, vms) : []),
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
      whyNot: begun.length > 0 ? undefined : "There is no import to roll back.",
      dialog: <RollbackForm plan={plan} vms={begun} />,
    },
  ];
}

function cutoverActions(plan: ImportPlan, vms: ImportPlanVm[]): Action[] {
  const waiting = vms.filter(({ stage, phase, method }) =>
    stage
      ? ["initial_copy", "catching_up", "ready"].includes(stage)
      : phase === "queued" && method === "warm",
  );
  const requested = vms.filter(
    ({ cutover_at, stage, method }) =>
      cutover_at != null || (stage === "cutting_over" && method === "warm"),
  );
  return [
    {
      label: "Cut over",
      operation: "import_plan_cutover",
      whyNot: waiting.length > 0 ? undefined : "Select a started VM that awaits its cutover.",
      dialog: <WarmCutoverForm plan={plan} vms={waiting} />,
    },
    {
      label: "Cancel cutover",
      operation: "import_plan_cutover_cancel",
      whyNot: requested.length > 0 ? undefined : "There is no cutover that can be cancelled.",
      dialog: <CancelCutoverForm plan={plan} vms={requested} />,
    },
  ];
}
