import type { RecoveryPlan, Replica, Site } from "~/api/generated/schema";
import { useApi, useClusterName } from "~/api/queries";
import { cannotRecover, isUnreachable, SITE_POLLED, useReplicas } from "~/api/sites";
import { type Action, ActionButton } from "~/components/actions";
import { ConditionNotice } from "~/components/notices";
import { sentence, shortList } from "~/format/text";
import { isAway, PlanProblems, runPlanAction } from "~/forms/recovery-plan-run";
import { canHandBack, replicationAction } from "~/forms/replica-change";
import { replicateAction } from "~/forms/site-protect";
import { Card } from "~/ui/Card";
import { Notice } from "~/ui/Notice";
import type { Tone } from "~/ui/Status";
import { pauseAction, SiteStatus } from "./sites";

type Verb = "test" | "failover" | "failback" | "allow_start" | "hand_back" | "reprotect";

/** A VM's situation, and what to do about it. The first verb is the next step. */
function nextStep(vm: Replica, site: Site, plan?: RecoveryPlan): [Tone, string, ...Verb[]] {
  const { role, site_name: other } = vm;
  const run = plan?.failover?.ended_at ? undefined : plan?.failover;
  const isMoving = role === "handing_over" || run?.vms.some((it) => it.vm === vm.vm);
  if (vm.start_held) return ["danger", `Cannot start until ${other} answers`, "allow_start"];
  if (isUnreachable(site)) {
    if (role === "standby") return ["danger", `If ${other} is lost, fail over`, "failover", "test"];
    if (role === "handing_over") return ["danger", `May already run at ${other}`, "allow_start"];
    const place = role === "source" || role === "recovered" ? "here" : `at ${other}`;
    return ["warning", `In use ${place}, and not replicated until ${other} answers`];
  }
  if (isMoving) return ["info", "Changing sites"];
  if (isAway(vm) && vm.peer_role === "recovered")
    return ["warning", `In use at ${other}. Next, choose Hand back there`];
  if (isAway(vm) && vm.peer_role)
    return ["warning", `In use at ${other}, and ready to return`, "failback"];
  if (canHandBack(vm)) return ["warning", `In use here, and ${other} is available`, "hand_back"];
  if (role === "source" && vm.handed_back)
    return ["info", `In use here. Next, choose Fail back at ${other}`];
  if (vm.handed_back || role === "saving") return ["info", `Waiting for replication from ${other}`];
  if (role !== "source" && !vm.peer_role) return ["warning", `No longer replicated by ${other}`];
  if (role === "recovered" || role === "failed_over")
    return ["warning", "Not replicated since the failback", "reprotect"];
  const isBehind = vm.rpo_missed || !vm.point_at;
  const hasProblem = vm.condition || cannotRecover(vm, plan);
  const tone = isBehind || hasProblem ? "warning" : "success";
  const state = isBehind
    ? "not up to date"
    : hasProblem
      ? "replicated with a problem"
      : "replicated";
  if (role === "source") return [tone, `In use here, and ${state} at ${other}`];
  return [tone, `In use at ${other}, and ${state} here`, "test", "failover"];
}

/** Where the VMs that this cluster shares with a site are, and the next step for them. */
export function SiteGuide({ site }: { site: Site }) {
  const all = useApi("recovery_plan_list", {}, SITE_POLLED).data?.items ?? [];
  const plans = all.filter(({ spec }) => spec.site === site.id);
  interface Group {
    step: ReturnType<typeof nextStep>;
    plan?: RecoveryPlan;
    vms: Replica[];
  }
  const groups: Record<string, Group> = {};
  for (const vm of useReplicas(site.id)) {
    const plan =
      plans.find(({ spec }) => spec.vms?.includes(vm.vm)) ??
      plans.find(({ spec }) => !spec.vms?.length);
    const step = nextStep(vm, site, plan);
    (groups[`${step[1]} ${plan?.id}`] ??= { step, plan, vms: [] }).vms.push(vm);
  }
  const action = (verb: Verb, { plan, vms }: Group): Action =>
    verb === "test" || verb === "failover" || verb === "failback"
      ? runPlanAction(plan, verb, vms, { preselect: true })
      : replicationAction(`site_${verb}`, { site, vms: vms.map(({ vm }) => vm) });
  const variant = Object.keys(groups).length === 0 ? "primary" : undefined;
  return (
    <Card
      title={`${useClusterName()} (this site) and ${site.name}`}
      actions={
        <>
          <SiteStatus site={site} />
          <ActionButton
            variant={variant}
            {...(site.paused ? pauseAction(site) : replicateAction(site))}
          />
        </>
      }
    >
      {Object.entries(groups).map(([key, group]) => {
        const [tone, title, ...verbs] = group.step;
        const names = group.vms.map(({ name }) => name).sort();
        // At the receiving site, the plan reports the same causes below.
        const causes = new Set(
          group.vms.flatMap((vm) => (vm.role === "source" && vm.condition?.cause) || []),
        );
        // A run would fail until the problem is solved, so that is the next step.
        const isBlocked = verbs.includes("test") && group.plan?.causes?.some((it) => it.remedy);
        const buttons = verbs.map((verb, index) => (
          <ActionButton
            key={verb}
            variant={index || isBlocked ? undefined : "primary"}
            {...action(verb, group)}
          />
        ));
        return (
          <Notice key={key} tone={tone} title={`${title}.`} action={buttons}>
            {shortList(names, 10)}
            {[...causes].slice(0, 3).map((cause) => (
              <div key={cause}>{sentence(cause)}</div>
            ))}
          </Notice>
        );
      })}
      {!site.paused && <ConditionNotice {...site} object={site.id} />}
      {plans.map((plan) => (
        <PlanProblems key={plan.id} plan={plan} />
      ))}
    </Card>
  );
}
