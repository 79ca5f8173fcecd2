import { api } from "~/api/client";
import type { RecoveryPlan, Replica } from "~/api/generated/schema";
import { labelOf, useChoices, useReplicas } from "~/api/sites";
import { destructiveAction } from "~/components/ConfirmDialog";
import { type Action, ActionMenu } from "~/components/actions";
import { WarningList } from "~/components/notices";
import { humanize, sentence } from "~/format/text";
import { formatDateTime } from "~/format/time";
import { RecoveryPlanForm, useMappings } from "~/forms/recovery-plan-edit";
import { runPlanAction } from "~/forms/recovery-plan-run";
import { listLabels } from "~/forms/replica-selection";
import { Card, Properties } from "~/ui/Card";

export function PlanCard({ plan }: { plan: RecoveryPlan }) {
  const { spec, name, test_passed_at } = plan;
  const vms = useReplicas(spec.site);
  const replicas = useChoices(vms);
  const names = (ids: string[] = []) => listLabels(replicas.filter((it) => ids.includes(it.value)));
  const describe = (map: Record<string, string> = {}, label = (to: string) => to) =>
    Object.entries(map).map(([from, to]) => `${from} → ${label(to)}`);
  const mappings = useMappings().map(({ field, choices }): [string, string] => [
    humanize(field),
    describe(spec[field], (to) => labelOf(choices, to)).join(", "),
  ]);
  const menu = <ActionMenu name={`plan ${name}`} actions={() => planActions(plan, vms)} />;
  return (
    <Card title={`Plan ${name}`} actions={menu}>
      <WarningList title="Warnings" items={(plan.warnings ?? []).map(sentence)} />
      <Properties
        values={{
          "VMs to recover here": names(plan.selected_vms) || "None",
          "Start order": spec.start_order?.map((it) => names(it.vms)).join("; then "),
          ...Object.fromEntries(mappings),
          Addresses: describe(spec.addresses).join(", "),
          "Last successful test": test_passed_at ? formatDateTime(test_passed_at) : "None",
        }}
      />
    </Card>
  );
}

const planActions = (plan: RecoveryPlan, vms: Replica[]): Action[] => [
  { label: "Edit", operation: "recovery_plan_update", dialog: <RecoveryPlanForm plan={plan} /> },
  ...(["test", "failover", "failback"] as const).map((kind) => runPlanAction(plan, kind, vms)),
  destructiveAction({
    name: plan.name,
    operation: "recovery_plan_delete",
    description: "Replication continues.",
    losses: ["The plan's start order, mappings and reports"],
    onSubmit: () => api("recovery_plan_delete", { plan: plan.id }),
  }),
];
