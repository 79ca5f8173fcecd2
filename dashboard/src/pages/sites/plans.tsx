import { ClipboardCheckIcon, LifeBuoyIcon, PencilIcon, Undo2Icon } from "lucide-react";
import { navigate } from "wouter/use-browser-location";
import { api } from "~/api/client";
import type { RecoveryPlan } from "~/api/generated/schema";
import { useApi, useNames } from "~/api/queries";
import { SITE_POLLED } from "~/api/sites";
import { destructiveAction } from "~/components/ConfirmDialog";
import { ObjectList } from "~/components/ObjectList";
import type { Action } from "~/components/actions";
import { linkColumn, menuColumn, textColumn } from "~/components/columns";
import { RecoveryPlanForm } from "~/forms/recovery-plan-edit";
import { RecoveryRunForm, RUN_LABELS, type RunKind } from "~/forms/recovery-plan-run";
import { paths } from "~/paths";
import type { Column } from "~/ui/Table";
import { RunStatus } from "./RunCard";

const RUN_ICONS = { test: ClipboardCheckIcon, failover: LifeBuoyIcon, failback: Undo2Icon };

const columns: Column<RecoveryPlan>[] = [
  { ...linkColumn(paths.recoveryPlan), phoneWidth: "auto" },
  { header: "Site", cell: ({ spec }) => <SiteName id={spec.site} /> },
  textColumn("VMs", ({ selected_vms }) => selected_vms.length, 80),
  textColumn("Problems", ({ problems }) => problems.length, 110),
  { header: "Last test", phoneWidth: 120, cell: ({ test }) => test && <RunStatus run={test} /> },
  { header: "Last failover", cell: ({ failover }) => failover && <RunStatus run={failover} /> },
  menuColumn<RecoveryPlan>((plan) => [
    runPlanAction(plan, "test"),
    runPlanAction(plan, "failover"),
    ...otherPlanActions(plan),
  ]),
];

export const createPlanAction: Action = {
  label: "Create plan",
  operation: "recovery_plan_create",
  dialog: <RecoveryPlanForm />,
};

export function PlanList() {
  return (
    <ObjectList
      noun="recovery plan"
      icon={LifeBuoyIcon}
      query={useApi("recovery_plan_list", {}, SITE_POLLED)}
      columns={columns}
      empty="A plan starts another site's VMs in this cluster. Pairing a site creates one."
    />
  );
}

export function SiteName({ id }: { id: string }) {
  return useNames("site_list").get(id);
}

export function runPlanAction(plan: RecoveryPlan, kind: RunKind): Action {
  return {
    label: RUN_LABELS[kind],
    icon: RUN_ICONS[kind],
    operation: `recovery_plan_${kind}`,
    dialog: <RecoveryRunForm plan={plan} kind={kind} />,
  };
}

export function editPlanAction(plan: RecoveryPlan): Action {
  return {
    label: "Edit",
    icon: PencilIcon,
    operation: "recovery_plan_update",
    dialog: <RecoveryPlanForm plan={plan} />,
  };
}

export function otherPlanActions(plan: RecoveryPlan): Action[] {
  return [
    runPlanAction(plan, "failback"),
    editPlanAction(plan),
    destructiveAction({
      name: plan.name,
      operation: "recovery_plan_delete",
      description: "Replication continues.",
      losses: ["The plan's start order, mappings and reports"],
      async onSubmit() {
        await api("recovery_plan_delete", { plan: plan.id });
        navigate(paths.siteRecoveryTab("plans"));
      },
    }),
  ];
}
