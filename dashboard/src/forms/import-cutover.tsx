// Dialogs that start, retry or roll back VMs of a plan. Each request names the VMs that were shown.

import { api } from "~/api/client";
import type { ImportPlan, ImportPlanVm } from "~/api/generated/schema";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { FormDialog } from "~/components/FormDialog";
import { plural } from "~/format/text";
import { closeDialog, currentDialog } from "~/ui/Dialog";
import { Notice } from "~/ui/Notice";
import { Checkbox } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";

interface Props {
  plan: ImportPlan;
  vms: ImportPlanVm[];
}

const NAMES_MAX = 10;

function names(vms: ImportPlanVm[]) {
  const shown = vms.slice(0, NAMES_MAX).map(({ name }) => name);
  return shown.join(", ") + (vms.length > NAMES_MAX ? ` and ${vms.length - NAMES_MAX} more` : "");
}

const ids = (vms: ImportPlanVm[]) => vms.map(({ source_id }) => source_id);

/** The work only begins with the request, so no notification may report it as completed. */
async function accepted(request: Promise<unknown>) {
  const dialog = currentDialog();
  await request;
  if (currentDialog() === dialog) closeDialog();
}

function SourceNotice({ plan }: { plan: ImportPlan }) {
  const start =
    plan.mode === "instant"
      ? "Each VM starts here at once. Its source must stay off and reachable until the copy ends."
      : plan.start_after_copy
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

export function CutoverForm({ plan, vms }: Props) {
  return (
    <FormDialog
      title={`Cut over ${plural(vms.length, "VM")}`}
      description={names(vms)}
      submit="Cut over"
      onSubmit={() =>
        accepted(api("import_plan_start", { plan: plan.id, body: { vms: ids(vms) } }))
      }
    >
      <SourceNotice plan={plan} />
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
      <SourceNotice plan={plan} />
      <Checkbox
        label="Discard the imported VMs and copy again"
        hint="Otherwise a copy resumes if it can. If it cannot, a failed rollback is repeated."
        {...bind("discard_changes")}
      />
    </ConfirmDialog>
  );
}

const isIncomplete = ({ vm, phase, progress }: ImportPlanVm) =>
  Boolean(vm) && (phase === "copying" || progress.copied_bytes < progress.total_bytes);

export function RollbackForm({ plan, vms }: Props) {
  const { values, bind } = useForm({ delete_vms: false, leave_sources_off: false });
  const incomplete = values.leave_sources_off ? [] : vms.filter(isIncomplete);
  const losses: string[] = [];
  if (values.delete_vms) {
    losses.push("The imported VMs and volumes, with all that their guests wrote");
  } else if (incomplete.length > 0) {
    losses.push(
      `What was written to the incomplete disks of ${names(incomplete)}: it becomes unreadable once the source starts`,
    );
  }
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
