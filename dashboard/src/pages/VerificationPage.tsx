import { api } from "~/api/client";
import { RequestError } from "~/api/errors";
import type { Verification } from "~/api/generated/schema";
import { POLLED, useApi } from "~/api/queries";
import { Page } from "~/components/Page";
import { QueryView } from "~/components/QueryView";
import { ActionButton } from "~/components/actions";
import { checkColumns, RESULTS } from "~/components/check-columns";
import { ErrorNotice } from "~/components/notices";
import { track } from "~/components/track";
import { formatDateTime } from "~/format/time";
import { ClusterVerifyForm } from "~/forms/cluster-verify";
import { Card, Properties } from "~/ui/Card";
import { ProgressBar } from "~/ui/Meter";
import { Notice } from "~/ui/Notice";
import { Status } from "~/ui/Status";
import { Table } from "~/ui/Table";
import { EmptyLine } from "~/ui/placeholders";

export function VerificationPage() {
  const status = useApi("verification_get", {}, POLLED);
  const last = status.data?.last;
  const isRunning = !!last && !last.ended_at;
  // New results cause no event.
  useApi("verification_get", {}, { enabled: isRunning, refetchInterval: 1000 });
  return (
    <Page
      title="Verification"
      description="Tests hosts, storage and networks with a built-in guest."
      actions={
        isRunning ? (
          <ActionButton
            label="Cancel verification"
            operation="verification_start"
            run={() => track("Cancel verification", api("task_cancel", { task: last.task }))}
          />
        ) : (
          <ActionButton
            label="Verify cluster"
            operation="verification_start"
            dialog={<ClusterVerifyForm />}
          />
        )
      }
    >
      <QueryView query={status}>
        {() =>
          last ? (
            <Report run={last} />
          ) : (
            <EmptyLine>This cluster has no verification report yet.</EmptyLine>
          )
        }
      </QueryView>
    </Page>
  );
}

function Report({ run }: { run: Verification }) {
  // The task expires before the report does.
  const task = useApi("task_get", { task: run.task }).data;
  const { passed, failed, skipped, checks } = run.report;
  const omitted = passed + failed + skipped - checks.length;
  const rows = Object.keys(RESULTS).flatMap((key) => checks.filter(({ result }) => result === key));
  return (
    <>
      {run.error && <ErrorNotice error={new RequestError(run.error, task)} />}
      {run.cleanup_pending && (
        <Notice tone="info" title="The cluster is removing the test objects">
          Objects on an unreachable host wait for its return.
        </Notice>
      )}
      <Card title="Summary">
        <Properties
          values={{
            Status: run.ended_at ? (
              (task?.cancelled && "Cancelled") || RESULTS[run.error ? "failed" : "passed"]
            ) : task?.cancelling ? (
              <Status tone="warning">Cancelling</Status>
            ) : (
              <ProgressBar label="Verification progress" percent={task?.progress ?? 0} />
            ),
            ...(run.ended_at ? {} : { "Last step": run.log.at(-1) }),
            Checks: `${passed} passed, ${failed} failed, ${skipped} skipped`,
            ...(omitted > 0 ? { "Not listed": `${omitted}, because the report is full` } : {}),
            User: task?.user,
            Started: formatDateTime(run.started_at),
            Ended: run.ended_at && formatDateTime(run.ended_at),
          }}
        />
      </Card>
      {/* Virtual rows have a fixed height, which would cut off the details. */}
      <Table inDialog label="Checks" rows={rows} columns={checkColumns} empty="No results yet." />
    </>
  );
}
