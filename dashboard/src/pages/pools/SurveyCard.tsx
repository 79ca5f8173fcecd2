import type { Finding, FindingKind } from "~/api/generated/schema";
import { POLLED, useApi } from "~/api/queries";
import { QueryView } from "~/components/QueryView";
import { ActionButton, ActionMenu } from "~/components/actions";
import { controlColumn, textColumn } from "~/components/columns";
import { sentence } from "~/format/text";
import { formatBytes } from "~/format/units";
import { findingActions, surveyAction } from "~/forms/survey";
import { Card } from "~/ui/Card";
import { Notice } from "~/ui/Notice";
import { type Column, Table } from "~/ui/Table";

const KINDS: Record<FindingKind, string> = {
  unknown_volume: "Unknown volume",
  other_copy: "Other copy",
  unknown_layer: "Unknown layer",
  unknown_vm_state: "Unknown VM state",
  unusable: "Unusable volume",
  changed: "Changed",
};

const columns: Column<Finding>[] = [
  textColumn("Subject", (it) => it.subject, 340),
  textColumn("Finding", (it) => (it.deleting ? "Being deleted" : KINDS[it.kind]), 160),
  textColumn("Location", (it) => it.location.replaceAll("`", "")),
  {
    header: "Size",
    width: 100,
    cell: (it) => it.size_bytes != null && formatBytes(it.size_bytes),
    sortKey: (it) => it.size_bytes ?? 0,
  },
  { header: "Details", kind: "wrap", cell: (it) => sentence(it.detail) },
  controlColumn(
    (it) =>
      (it.can_adopt || it.can_delete) && (
        <ActionMenu name={it.subject} actions={() => findingActions(it)} />
      ),
  ),
];

export function SurveyCard() {
  return (
    <Card
      title="Survey"
      description="Where storage differs from the cluster's records. Unknown data stays until you delete it. It can belong to a VM, so first try Register VM in the pool's menu."
      actions={<ActionButton {...surveyAction()} />}
    >
      <QueryView query={useApi("survey_get", {}, POLLED)}>
        {({ pending, findings }) => (
          <>
            {pending.length > 0 && (
              <Notice tone="info" title={sentence(`not surveyed yet: ${pending.join(", ")}`)} />
            )}
            <Table label="Findings" rows={findings} columns={columns} empty="No findings." />
          </>
        )}
      </QueryView>
    </Card>
  );
}
