import { useAllowed, useApi } from "~/api/queries";
import { SITE_POLLED } from "~/api/sites";
import { Page } from "~/components/Page";
import { ActionButton } from "~/components/actions";
import { ErrorNotice } from "~/components/notices";
import { SitePairForm } from "~/forms/site-edit";
import { RunCard } from "./RunCard";
import { SiteGuide } from "./SiteGuide";
import { PlanCard } from "./plans";
import { ReplicaList } from "./replicas";
import { SiteCard } from "./sites";

export function SiteRecoveryPage() {
  const options = { ...SITE_POLLED, enabled: useAllowed()("site_list") };
  const { data, error } = useApi("site_list", {}, options);
  const sites = data?.items ?? [];
  const plans = useApi("recovery_plan_list", {}, options).data?.items ?? [];
  const runs = plans
    .flatMap((plan) => [plan.test, plan.failover].flatMap((run) => (run ? { plan, run } : [])))
    .sort((a, b) => b.run.started_at - a.run.started_at);
  const cards = runs.map((it) => <RunCard key={it.run.task} {...it} />);
  const pair = { label: "Pair site", operation: "site_create", dialog: <SitePairForm /> } as const;
  return (
    <Page
      title="Site recovery"
      description="Replicate VMs to another cluster, test their recovery, and fail over."
      actions={<ActionButton variant={sites.length === 0 ? "primary" : undefined} {...pair} />}
    >
      <ErrorNotice error={error} />
      {sites.map((site) => (
        <SiteGuide key={site.id} site={site} />
      ))}
      {cards.filter((_, index) => !runs[index]?.run.ended_at)}
      <ReplicaList />
      {cards.filter((_, index) => runs[index]?.run.ended_at)}
      <div className="columns">
        {plans.map((plan) => (
          <PlanCard key={plan.id} plan={plan} />
        ))}
        {sites.map((site) => (
          <SiteCard key={site.id} site={site} />
        ))}
      </div>
    </Page>
  );
}
