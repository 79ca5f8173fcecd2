import { api } from "~/api/client";
import type { RecoveryPlan, RecoveryStart, Replica } from "~/api/generated/schema";
import { useApi, useClusterName } from "~/api/queries";
import { useChoices, useReplicas, isUnreachable, SITE_POLLED } from "~/api/sites";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { RemedyButton } from "~/components/RemedyButton";
import type { Action } from "~/components/actions";
import { WarningList } from "~/components/notices";
import { sentence, shortList } from "~/format/text";
import { formatDateTime } from "~/format/time";
import { FieldRow } from "~/ui/Field";
import { Notice } from "~/ui/Notice";
import { Checkbox, RadioCards } from "~/ui/choice-fields";
import { NumberField, OptionalNumberField } from "~/ui/number-fields";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";
import { ReplicaSelectionField, whyNotSelected } from "./replica-selection";

const RUN_LABELS = { test: "Test", failover: "Fail over", failback: "Fail back" };
type RunKind = keyof typeof RUN_LABELS;

const DESCRIPTIONS: Record<RunKind, string> = {
  test: "Starts copies of the VMs on an isolated network. Replication continues.",
  failover: "Starts the other site's VMs here, from their standbys.",
  failback:
    "Backs up this cluster's outdated copies, shuts the VMs down at the other site, and starts them here.",
};
const PLANNED = "The VMs shut down at the other site and send their last changes. No data is lost.";

export const isAway = ({ home, role }: Replica) =>
  !!home && ["standby", "failed_over", "saving"].includes(role);

const isEligible = (plan: RecoveryPlan, kind: RunKind) => (it: Replica) =>
  plan.selected_vms.includes(it.vm) && (kind === "failback" ? isAway(it) : it.role === "standby");

function whyNotRun(plan: RecoveryPlan | undefined, kind: RunKind, vms: Replica[]) {
  if (!plan?.selected_vms.length) return "This needs a plan with VMs to recover.";
  if (!vms.some(isEligible(plan, kind))) return "No VM is eligible.";
  if (kind === "test" && plan.test?.needs_cleanup) return "Clean up the current test first.";
}

/** With `preselect`, the form begins with `vms` selected instead of the whole plan. */
export const runPlanAction = (
  plan: RecoveryPlan | undefined,
  kind: RunKind,
  vms: Replica[],
  { preselect = false } = {},
): Action => ({
  label: RUN_LABELS[kind],
  operation: `recovery_plan_${kind}`,
  whyNot: whyNotRun(plan, kind, vms),
  dialog: plan && (
    <RecoveryRunForm
      plan={plan}
      kind={kind}
      first={preselect ? vms.filter(isEligible(plan, kind)).map(({ vm }) => vm) : undefined}
    />
  ),
});

export function PlanProblems({ plan }: { plan: RecoveryPlan }) {
  return plan.causes?.map(({ vms, message, remedy }) => (
    <Notice
      key={message}
      tone="warning"
      title={sentence(remedy?.text ?? message)}
      action={<RemedyButton variant="primary" remedy={remedy} object={plan.id} />}
    >
      {vms.length > 0 && `Plan ${plan.name} cannot recover ${shortList(vms, 10)}.`}
    </Notice>
  ));
}

function RecoveryRunForm({
  plan,
  kind,
  first,
}: {
  plan: RecoveryPlan;
  kind: RunKind;
  first?: string[];
}) {
  const site = useApi("site_list", {}, SITE_POLLED).data?.items.find(
    ({ id }) => id === plan.spec.site,
  );
  const replicas = useReplicas(plan.spec.site).filter(isEligible(plan, kind));
  const choices = useChoices(replicas);
  // The API leaves out a VM that the other site no longer replicates, unless the request names it.
  const all = replicas.filter(({ peer_role }) => peer_role).map(({ vm }) => vm);
  const isAll = first?.length === all.length && all.every((vm) => first.includes(vm));
  const disabled = isUnreachable(site);
  const detail = disabled ? `Not possible, because ${site?.name} is unreachable.` : PLANNED;
  const modes = [
    { value: "planned", label: "Planned", detail, disabled },
    { value: "unplanned", label: "Unplanned", detail: "Uses the received recovery points." },
  ];
  const { values, bind } = useForm({
    vms: isAll ? undefined : first,
    mode: kind === "failover" && disabled ? "unplanned" : "planned",
    time: "",
    keep: false,
    boot: null as number | null,
    shutdown: 300,
  });
  const isUnplanned = values.mode === "unplanned";
  const shutsDown = kind !== "test" && !isUnplanned;
  const onTimeout = kind === "test" ? "If set, the test fails without an answer." : "";
  const body: RecoveryStart = {
    vms: values.vms,
    planned: kind === "failover" && !isUnplanned,
    unplanned: isUnplanned || undefined,
    keep: values.keep,
    // Times are shown in seconds, so the whole second must count.
    at: !shutsDown && values.time ? Date.parse(values.time) + 999 : undefined,
    boot_timeout_seconds: values.boot ?? undefined,
    shutdown_timeout_seconds: shutsDown ? values.shutdown : undefined,
  };
  const operation = `recovery_plan_${kind === "failback" ? "take_back" : kind}` as const;
  const losses = replicas
    .filter(({ vm }) => isUnplanned && (values.vms ?? all).includes(vm))
    .map(({ name, point_at }) => {
      if (!point_at) return `${name}: it has no current recovery point`;
      if (body.at && body.at < point_at) return `${name}: writes after the chosen point`;
      return `${name}: writes after ${formatDateTime(point_at)}`;
    });

  return (
    <ConfirmDialog
      wide
      title={`${RUN_LABELS[kind]} ${site?.name} → ${useClusterName()}`}
      summary={`Plan: ${plan.name}`}
      description={DESCRIPTIONS[kind]}
      submit={RUN_LABELS[kind]}
      danger={kind !== "test"}
      losses={losses}
      typedName={isUnplanned ? plan.name : undefined}
      whyNot={replicas.length === 0 ? "No VM is eligible." : whyNotSelected(values.vms)}
      onSubmit={() => api(operation, { plan: plan.id, body })}
    >
      <PlanProblems plan={plan} />
      <WarningList title="Warnings" items={(plan.warnings ?? []).map(sentence)} />
      {kind === "failover" && <RadioCards label="Type" choices={modes} {...bind("mode")} />}
      <ReplicaSelectionField choices={choices} all={all} {...bind("vms")} />
      <FieldRow>
        <OptionalNumberField
          label="Boot timeout (seconds)"
          hint={`How long to wait for each guest agent. 0 does not wait. ${onTimeout}`}
          min={0}
          max={7200}
          {...bind("boot")}
        />
        {shutsDown ? (
          <NumberField
            label="Shutdown timeout (seconds)"
            hint="The run fails if a guest takes longer."
            max={7200}
            {...bind("shutdown")}
          />
        ) : (
          <TextField
            label="Recovery point at or before"
            optional
            type="datetime-local"
            step={1}
            hint={`Default: the newest. Time zone: ${new Intl.DateTimeFormat().resolvedOptions().timeZone}.`}
            {...bind("time")}
          />
        )}
      </FieldRow>
      {kind === "test" && (
        <Checkbox
          label="Keep the test VMs"
          hint="They stay until you choose Clean up."
          {...bind("keep")}
        />
      )}
      {isUnplanned && (
        <Notice
          tone="warning"
          title="The other site stops its VMs only once it learns of the failover."
        >
          Make sure that they are off or disconnected.
        </Notice>
      )}
    </ConfirmDialog>
  );
}
