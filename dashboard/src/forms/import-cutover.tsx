// Dialogs that act on VMs of a plan. Each request names the VMs that were shown.

import { api } from "~/api/client";
import type { ImportPlan, ImportPlanVm } from "~/api/generated/schema";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { accepted, FormDialog } from "~/components/FormDialog";
import { describeDowntime } from "~/format/imports";
import { plural, shortList } from "~/format/text";
import { FieldRow } from "~/ui/Field";
import { Notice } from "~/ui/Notice";
import { Checkbox, RadioCards } from "~/ui/choice-fields";
import { NumberField } from "~/ui/number-fields";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

interface Props {
  plan: ImportPlan;
  vms: ImportPlanVm[];
}

const NAMES_MAX = 10;

function names(vms: ImportPlanVm[]) {
  const all = vms.map(({ name }) => name);
  return shortList(all, NAMES_MAX);
}

const ids = (vms: ImportPlanVm[]) => vms.map(({ source_id }) => source_id);

function SourceNotice({ plan }: { plan: ImportPlan }) {
  const start =
    plan.mode === "instant"
      ? "Each VM starts here at once. Its source must stay off and reachable until the copy ends."
      : plan.warm || plan.start_after_copy
        ? "Each VM starts here when its copy is complete."
        : "The imported VMs stay stopped.";
  const force = plan.force_power_off ? ", or powered off if they do not respond" : "";
  return plan.shut_down_sources ? (
    <Notice tone="warning" title={`Running source VMs will be shut down${force}.`}>
      {start}
    </Notice>
  ) : (
    <Notice tone="info" title="The source VMs must be powered off.">
      {start}
    </Notice>
  );
}

/** What a start or a retry does to the sources. A cold copy resumes without another cutover. */
function StartNotice({ plan, vms }: Props) {
  if (!plan.warm || vms.some(({ vm, method }) => vm && method !== "warm"))
    return <SourceNotice plan={plan} />;
  return (
    <Notice tone="info" title="The source VMs keep running until you cut them over.">
      Their whole disks are copied from snapshots, which use space on their datastores and are
      removed afterwards.
    </Notice>
  );
}

export function StartForm({ plan, vms }: Props) {
  const isWarm = plan.warm === true;
  return (
    <FormDialog
      title={`${isWarm ? "Copy" : "Cut over"} ${plural(vms.length, "VM")}`}
      description={names(vms)}
      submit={isWarm ? "Start copy" : "Cut over"}
      onSubmit={() =>
        accepted(api("import_plan_start", { plan: plan.id, body: { vms: ids(vms) } }))
      }
    >
      <StartNotice plan={plan} vms={vms} />
    </FormDialog>
  );
}

/** The API accepts a recent time, so a mistyped one would shut the sources down at once. */
const checkFuture = (time: string, finished: boolean) =>
  finished && Date.parse(time) <= Date.now() ? "Choose a time in the future." : undefined;

export function WarmCutoverForm({ plan, vms }: Props) {
  const { values, bind } = useForm({ when: "now", time: "", window_seconds: 3600 });
  const isScheduled = values.when === "later";
  const schedule = { at: Date.parse(values.time), window_seconds: values.window_seconds };
  const body = { vms: ids(vms), ...(isScheduled && schedule) };
  const replaced = vms.filter(({ cutover_at }) => cutover_at != null);
  return (
    <FormDialog
      title={`Cut over ${plural(vms.length, "VM")}`}
      description={names(vms)}
      submit={isScheduled ? "Schedule" : "Cut over"}
      onSubmit={() => accepted(api("import_plan_cutover", { plan: plan.id, body }))}
    >
      <RadioCards
        label="When"
        choices={[
          { value: "now", label: "Now", detail: "As soon as each VM’s copy has caught up." },
          {
            value: "later",
            label: "At a scheduled time",
            detail: "The shutdown follows once the latest changes have been copied.",
          },
        ]}
        {...bind("when")}
      />
      {isScheduled && (
        <FieldRow>
          <TextField
            label="Earliest start"
            type="datetime-local"
            hint={`Time zone: ${new Intl.DateTimeFormat().resolvedOptions().timeZone}.`}
            check={checkFuture}
            {...bind("time")}
          />
          <NumberField
            label="Window (minutes)"
            hint="A cutover that has not begun by then is cancelled."
            scale={60}
            min={60}
            max={7 * 24 * 3600}
            {...bind("window_seconds")}
          />
        </FieldRow>
      )}
      <DowntimeNotice vms={vms} />
      <SourceNotice plan={plan} />
      {replaced.length > 0 && (
        <Notice
          tone="warning"
          title={`This replaces the requested cutover of ${names(replaced)}.`}
        />
      )}
    </FormDialog>
  );
}

function DowntimeNotice({ vms }: { vms: ImportPlanVm[] }) {
  const [longest] = vms
    .flatMap((vm) => vm.expected_downtime ?? [])
    .sort((a, b) => b.seconds - a.seconds);
  const unknown = vms.filter((vm) => !vm.expected_downtime);
  const cold = vms.filter(({ method }) => method !== "warm");
  return (
    <Notice
      tone={unknown.length + cold.length > 0 ? "warning" : "info"}
      title={`Longest expected downtime: ${longest ? describeDowntime(longest) : "unknown"}.`}
    >
      {unknown.length > 0 && <p>Not measured yet: {names(unknown)}.</p>}
      {cold.length > 0 && <p>Down for the whole copy: {names(cold)}.</p>}
    </Notice>
  );
}

export function CancelCutoverForm({ plan, vms }: Props) {
  const body = { vms: ids(vms) };
  return (
    <FormDialog
      title={`Cancel the cutover of ${plural(vms.length, "VM")}`}
      description={names(vms)}
      submit="Cancel cutover"
      onSubmit={() => accepted(api("import_plan_cutover_cancel", { plan: plan.id, body }))}
    >
      <Notice tone="info" title="The warm copies continue.">
        A source VM that the cutover has shut down is started again.
      </Notice>
    </FormDialog>
  );
}

export function RetryForm({ plan, vms }: Props) {
  const { values, bind } = useForm({ discard_changes: false });
  const discards = values.discard_changes;
  const body = { vms: ids(vms), ...values };
  return (
    <ConfirmDialog
      title={`Retry ${plural(vms.length, "VM")}`}
      description={names(vms)}
      submit="Retry"
      danger={discards}
      losses={discards ? ["The imported VMs and volumes, with all that their guests wrote"] : []}
      typedName={discards ? plan.name : undefined}
      onSubmit={() => accepted(api("import_plan_retry", { plan: plan.id, body }))}
    >
      <StartNotice plan={plan} vms={vms} />
      <Checkbox
        label="Discard the imported VMs and copy again"
        hint="Otherwise a copy resumes if it can. If it cannot, a failed rollback is repeated."
        {...bind("discard_changes")}
      />
    </ConfirmDialog>
  );
}

/** The guest of a warm copy or an export cannot run before its disks are complete. */
const isIncomplete = ({ vm, method, phase, progress }: ImportPlanVm) =>
  Boolean(vm) &&
  method !== "warm" &&
  method !== "export" &&
  (phase === "copying" || progress.copied_bytes < progress.total_bytes);

export function RollbackForm({ plan, vms }: Props) {
  const { values, bind } = useForm({ delete_vms: false, leave_sources_off: false });
  const incomplete = values.leave_sources_off ? [] : vms.filter(isIncomplete);
  const losses: string[] = [];
  if (values.delete_vms) {
    losses.push("The imported VMs and volumes, with all that their guests wrote");
  } else if (incomplete.length > 0) {
    losses.push(
      `The missing blocks of ${names(incomplete)}, unless the copy can continue from the plan’s snapshot`,
    );
  }
  const warm = vms.filter(({ method, stage }) => method === "warm" && stage);
  if (warm.length > 0) losses.push(`The warm copy of ${names(warm)}: a retry starts over`);
  const body = { vms: ids(vms), ...values };
  return (
    <ConfirmDialog
      title={`Roll back ${plural(vms.length, "VM")}`}
      description={names(vms)}
      submit="Roll back"
      losses={losses}
      typedName={losses.length > 0 ? plan.name : undefined}
      onSubmit={() => accepted(api("import_plan_rollback", { plan: plan.id, body }))}
    >
      <Notice tone="warning" title="The imported VMs will be powered off.">
        What their guests wrote after the cutover does not reach the source VMs. A source that the
        plan has never seen running stays off.
      </Notice>
      <Checkbox label="Delete the imported VMs and their volumes" {...bind("delete_vms")} />
      <Checkbox
        label="Leave the source VMs off"
        hint="The source then does not have to be reachable."
        {...bind("leave_sources_off")}
      />
    </ConfirmDialog>
  );
}
