import { api } from "~/api/client";
import type { RecoveryPlan, RecoveryRun, RecoveryVm } from "~/api/generated/schema";
import { destructiveAction } from "~/components/ConfirmDialog";
import { accepted } from "~/components/FormDialog";
import { PhaseStatus } from "~/components/PhaseStatus";
import { ActionButton } from "~/components/actions";
import { textColumn } from "~/components/columns";
import { SubjectName } from "~/components/history-columns";
import { track } from "~/components/track";
import { humanize, sentence } from "~/format/text";
import { formatDateTime, formatDuration } from "~/format/time";
import { formatBytes } from "~/format/units";
import { Card } from "~/ui/Card";
import { Notice } from "~/ui/Notice";
import { type Column, Table } from "~/ui/Table";

/** The progress or report of a test, failover or failback. */
export function RunCard({ plan, run }: { plan: RecoveryPlan; run: RecoveryRun }) {
  const title = humanize(run.ended_at ? `last ${run.kind}` : run.kind);
  const isActive = run.ended_at == null;
  const result = run.cancelled ? "cancelled" : run.error ? "failed" : "succeeded";
  const after = (at?: number | null) => at && formatDuration(Math.max(0, at - run.started_at));
  const columns: Column<RecoveryVm>[] = [
    {
      header: "VM",
      phoneWidth: "auto",
      cell({ vm, test_vm, name }) {
        const id = run.kind === "test" ? test_vm : vm;
        return id ? <SubjectName subject={{ kind: "vm", id, name }} /> : name;
      },
    },
    textColumn("Group", ({ group }) => group + 1, 70),
    {
      header: "Status",
      width: 130,
      phoneWidth: 110,
      cell: ({ phase }) => (
        <PhaseStatus phase={run.cancelled && phase === "failed" ? result : phase} />
      ),
    },
    textColumn("Recovery point", ({ point_at }) => point_at && formatDateTime(point_at), 200),
    textColumn("Running after", ({ running_at }) => after(running_at), 115),
    textColumn("Agent after", ({ agent_at }) => after(agent_at), 105),
    textColumn("Sent", ({ sent_bytes }) => formatBytes(sent_bytes), 90),
    {
      header: "Details",
      kind: "wrap",
      width: "25%",
      phoneWidth: "auto",
      cell: ({ message, remedy }) => message && sentence(remedy?.text ?? message),
    },
  ];
  const cleanUp = destructiveAction({
    verb: "Clean up",
    name: `the test of ${plan.name}`,
    operation: "recovery_plan_cleanup",
    losses: ["The test VMs, with their volumes and temporary networks"],
    onSubmit: () => accepted(api("recovery_plan_cleanup", { plan: plan.id })),
  });
  return (
    <Card
      title={title}
      description={`Plan ${plan.name}, started ${formatDateTime(run.started_at)}`}
      actions={
        <>
          <PhaseStatus phase={isActive ? "in_progress" : result} />
          {run.ended_at && <span className="muted">after {after(run.ended_at)}</span>}
          {isActive && (
            <ActionButton
              label="Cancel task"
              operation="recovery_plan_failover"
              run={() => track("Cancel task", api("task_cancel", { task: run.task }))}
            />
          )}
          {run.needs_cleanup && <ActionButton {...cleanUp} />}
        </>
      }
    >
      {run.error && !run.cancelled && <Notice tone="danger" title={sentence(run.error)} />}
      <Table label={`${title} report`} rows={run.vms} columns={columns} rowKey={({ vm }) => vm} />
    </Card>
  );
}
