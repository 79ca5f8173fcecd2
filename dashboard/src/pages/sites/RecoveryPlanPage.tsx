import type { RecoveryPlan } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { labelOf, SITE_POLLED, useChoices, useReplicas } from "~/api/sites";
import { Page } from "~/components/Page";
import { QueryView } from "~/components/QueryView";
import { ActionButton, ActionMenu } from "~/components/actions";
import { WarningList } from "~/components/notices";
import { humanize, sentence } from "~/format/text";
import { useMappings } from "~/forms/recovery-plan-edit";
import { listLabels } from "~/forms/replica-selection";
import { paths } from "~/paths";
import { Card, Properties } from "~/ui/Card";
import { Notice } from "~/ui/Notice";
import { RunCard } from "./RunCard";
import { editPlanAction, otherPlanActions, runPlanAction, SiteName } from "./plans";

const PARENT = { label: "Recovery plans", href: paths.siteRecoveryTab("plans") };

export function RecoveryPlanPage({ id }: { id: string }) {
  const query = useApi("recovery_plan_get", { plan: id }, SITE_POLLED);
  const plan = query.data;
  return (
    <Page
      title={plan?.name ?? "Recovery plan"}
      parent={PARENT}
      actions={
        plan && (
          <>
            <ActionButton variant="primary" {...runPlanAction(plan, "test")} />
            <ActionButton {...runPlanAction(plan, "failover")} />
            <ActionMenu name={plan.name} actions={() => otherPlanActions(plan)} />
          </>
        )
      }
    >
      <QueryView query={query}>
        {(plan) => (
          <>
            <WarningList title="Problems" items={plan.problems.map(sentence)} />
            <WarningList title="Warnings" items={(plan.warnings ?? []).map(sentence)} />
            <ReprotectNotice site={plan.spec.site} />
            {[plan.test, plan.failover]
              .flatMap((run) => run ?? [])
              .sort((a, b) => b.started_at - a.started_at)
              .map((run) => (
                <RunCard key={run.task} plan={plan} run={run} />
              ))}
            <SettingsCard plan={plan} />
          </>
        )}
      </QueryView>
    </Page>
  );
}

function ReprotectNotice({ site }: { site: string }) {
  const recovered = useChoices(useReplicas(site).filter(({ role }) => role === "recovered"));
  if (recovered.length === 0) return null;
  return (
    <Notice tone="warning" title={`Not replicated since the failover: ${listLabels(recovered)}`}>
      Choose Reverse replication from the site menu in both clusters.
    </Notice>
  );
}

function SettingsCard({ plan }: { plan: RecoveryPlan }) {
  const { spec, selected_vms } = plan;
  const replicas = useChoices(useReplicas(spec.site));
  const names = (ids: string[] = []) =>
    listLabels(replicas.filter(({ value }) => ids.includes(value)));
  const mappings = useMappings().map(({ field, choices }): [string, string] => [
    humanize(field),
    Object.entries<string>(spec[field] ?? {})
      .map(([from, to]) => `${from} → ${choices ? labelOf(choices, to) : to}`)
      .join(", "),
  ]);
  return (
    <Card title="Settings" actions={<ActionButton {...editPlanAction(plan)} />}>
      <Properties
        values={{
          Site: <SiteName id={spec.site} />,
          VMs: selected_vms.length > 0 ? names(selected_vms) : "None",
          "Start order": spec.start_order?.map(({ vms }) => names(vms)).join("; then "),
          ...Object.fromEntries(mappings),
        }}
      />
    </Card>
  );
}
