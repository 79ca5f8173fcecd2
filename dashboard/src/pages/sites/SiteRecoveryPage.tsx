import { useAllowed } from "~/api/queries";
import { Page } from "~/components/Page";
import { Tabs } from "~/components/Tabs";
import { CreateButton } from "~/components/actions";
import { paths } from "~/paths";
import { createPlanAction, PlanList } from "./plans";
import { ReplicaList } from "./replicas";
import { pairAction, SiteList } from "./sites";

export function SiteRecoveryPage({ tab }: { tab?: string }) {
  const allowed = useAllowed();
  return (
    <Page
      title="Site recovery"
      description="Replicate VMs to another cluster, test their recovery, and fail over."
      actions={<CreateButton {...(tab === "plans" ? createPlanAction : pairAction)} />}
    >
      <Tabs
        current={tab}
        href={paths.siteRecoveryTab}
        tabs={{
          ...(allowed("site_list") && { sites: <SiteList /> }),
          replicas: <ReplicaList />,
          ...(allowed("recovery_plan_list") && { plans: <PlanList /> }),
        }}
      />
    </Page>
  );
}
