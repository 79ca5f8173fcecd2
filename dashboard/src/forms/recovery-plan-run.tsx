import { navigate } from "wouter/use-browser-location";
import { api } from "~/api/client";
import type { RecoveryPlan, RecoveryStart, ReplicaRole } from "~/api/generated/schema";
import { useChoices, useReplicas } from "~/api/sites";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { WarningList } from "~/components/notices";
import { sentence } from "~/format/text";
import { paths } from "~/paths";
import { FieldRow } from "~/ui/Field";
import { Notice } from "~/ui/Notice";
import { Checkbox, RadioCards } from "~/ui/choice-fields";
import { NumberField, OptionalNumberField } from "~/ui/number-fields";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";
import { ReplicaSelectionField, type VmSelection, whyNotSelected } from "./replica-selection";

export const RUN_LABELS = { test: "Test", failover: "Fail over", failback: "Fail back" };
export type RunKind = keyof typeof RUN_LABELS;

const DESCRIPTIONS: Record<RunKind, string> = {
  test: "Starts copies of the VMs on an isolated network. Replication continues.",
  failover: "Starts the other site's VMs here, from their standbys.",
  failback:
    "Backs up this cluster's outdated copies, shuts the VMs down at the other site, and starts them here. Choose Reverse replication at the other site first.",
};
const MODES = [
  {
    value: "planned",
    label: "Planned",
    detail: "The VMs shut down at the other site and send their last changes. No data is lost.",
  },
  {
    value: "unplanned",
    label: "Unplanned",
    detail: "Uses received recovery points, without contacting the other site.",
  },
];

export function RecoveryRunForm({ plan, kind }: { plan: RecoveryPlan; kind: RunKind }) {
  const roles: ReplicaRole[] =
    kind === "failback" ? ["standby", "failed_over", "saving"] : ["standby"];
  const listed = plan.spec.vms ?? [];
  const choices = useChoices(
    useReplicas(plan.spec.site).filter(
      ({ vm, role }) => roles.includes(role) && (listed.length === 0 || listed.includes(vm)),
    ),
  );
  const { values, bind } = useForm({
    vms: undefined as VmSelection,
    mode: "planned",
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
    keep: values.keep,
    // Times are shown in seconds, so the whole second must count.
    at: !shutsDown && values.time ? Date.parse(values.time) + 999 : undefined,
    boot_timeout_seconds: values.boot ?? undefined,
    shutdown_timeout_seconds: shutsDown ? values.shutdown : undefined,
  };

  async function start() {
    const { task } = await api(`recovery_plan_${kind}`, { plan: plan.id, body });
    navigate(paths.recoveryPlan(plan.id));
    return { task };
  }

  return (
    <ConfirmDialog
      wide
      title={`${RUN_LABELS[kind]} ${plan.name}`}
      description={DESCRIPTIONS[kind]}
      submit={RUN_LABELS[kind]}
      danger={kind !== "test"}
      losses={isUnplanned ? ["At this site, all writes after each VM's recovery point"] : []}
      typedName={isUnplanned ? plan.name : undefined}
      whyNot={whyNotSelected(values.vms)}
      onSubmit={start}
    >
      <WarningList title="Problems" items={plan.problems.map(sentence)} />
      <WarningList title="Warnings" items={(plan.warnings ?? []).map(sentence)} />
      {kind === "failover" && <RadioCards label="Type" choices={MODES} {...bind("mode")} />}
      <ReplicaSelectionField
        hint={kind === "failback" ? "The VMs that were failed over from this site." : undefined}
        choices={choices}
        {...bind("vms")}
      />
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
        <Notice tone="warning" title="This does not stop the VMs at the other site.">
          Make sure that they are off or disconnected.
        </Notice>
      )}
    </ConfirmDialog>
  );
}
