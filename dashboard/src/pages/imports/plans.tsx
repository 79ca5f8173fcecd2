import { ImportIcon } from "lucide-react";
import { Link } from "wouter";
import { navigate } from "wouter/use-browser-location";
import { api } from "~/api/client";
import type { ImportMode, ImportPlan } from "~/api/generated/schema";
import { useApi, useNames } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { ObjectList } from "~/components/ObjectList";
import type { Action } from "~/components/actions";
import { linkColumn, menuColumn, textColumn } from "~/components/columns";
import { copiedPercent, totalProgress } from "~/format/copies";
import { importStatus } from "~/format/imports";
import { ImportMappingsForm, ImportOptionsForm } from "~/forms/import-plan-edit";
import { paths } from "~/paths";
import { ProgressBar } from "~/ui/Meter";
import type { Column } from "~/ui/Table";

/** Plans have no events. */
export const PLAN_POLLING = { refetchInterval: 2000, staleTime: 0 };

export const MODE_LABELS: Record<ImportMode, string> = {
  copy: "Copy first",
  instant: "Instant cutover",
  warm: "Warm copy",
};

/** Such as "3 done, 1 failed". */
export function describePhases({ vms }: ImportPlan) {
  const counts = new Map<string, number>();
  for (const phase of vms.map(importStatus)) counts.set(phase, (counts.get(phase) ?? 0) + 1);
  return [...counts].map(([phase, count]) => `${count} ${phase.replaceAll("_", " ")}`).join(", ");
}

export function SourceLink({ id }: { id: string }) {
  const name = useNames("import_source_list").get(id);
  return name && <Link href={paths.importSource(id)}>{name}</Link>;
}

const columns: Column<ImportPlan>[] = [
  { ...linkColumn(paths.importPlan), phoneWidth: "auto" },
  { header: "Source", cell: ({ source }) => <SourceLink id={source} /> },
  textColumn("Mode", ({ mode }) => MODE_LABELS[mode], 150),
  { header: "VMs", kind: "wrap", cell: describePhases, phoneWidth: "auto" },
  {
    header: "Copied",
    cell: ({ name, vms }) => (
      <ProgressBar label={`Copy of ${name}`} percent={copiedPercent(totalProgress(vms))} />
    ),
  },
  menuColumn(planActions),
];

export const createPlanAction: Action = {
  label: "Create plan",
  operation: "import_plan_create",
  run: () => navigate(paths.importCreate),
};

export function planActions(plan: ImportPlan): Action[] {
  const operation = "import_plan_update";
  return [
    { label: "Edit options", operation, dialog: <ImportOptionsForm plan={plan} /> },
    { label: "Edit mappings", operation, dialog: <ImportMappingsForm plan={plan} /> },
    destructiveAction({
      name: plan.name,
      operation: "import_plan_delete",
      description: "The imported VMs and their sources are kept.",
      losses: ["The plan, and with it the rollback of its VMs"],
      async onSubmit() {
        await api("import_plan_delete", { plan: plan.id });
        navigate(paths.imports);
      },
    }),
  ];
}

export function PlanList() {
  return (
    <ObjectList
      noun="plan"
      icon={ImportIcon}
      query={useApi("import_plan_list", undefined, PLAN_POLLING)}
      columns={columns}
      empty="A plan chooses VMs of a vCenter server or ESXi host, and says where they go."
    />
  );
}
