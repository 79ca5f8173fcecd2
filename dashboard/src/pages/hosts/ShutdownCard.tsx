import { api } from "~/api/client";
import { hasCode } from "~/api/errors";
import type { ClusterShutdown, ShutdownHost, ShutdownPhase } from "~/api/generated/schema";
import { apiQuery, POLLED, queryClient, useApi } from "~/api/queries";
import { RelativeTime } from "~/components/RelativeTime";
import { ActionButton } from "~/components/actions";
import { nameColumn } from "~/components/columns";
import { WarningList } from "~/components/notices";
import { track } from "~/components/track";
import { sentence } from "~/format/text";
import { Card, Properties } from "~/ui/Card";
import { ProgressBar } from "~/ui/Meter";
import { Notice } from "~/ui/Notice";
import { Status } from "~/ui/Status";
import { type Column, Table } from "~/ui/Table";

const STEPS: Record<Exclude<ShutdownPhase, "idle">, string> = {
  stopping_vms: "1 of 3: shutting down the VMs",
  releasing_storage: "2 of 3: disconnecting the shared storage",
  powering_off: "3 of 3: powering off the hosts",
  starting: "Powered on again, and waiting for the remaining hosts",
};
const NAMES_MAX = 10;

const columns: Column<ShutdownHost>[] = [
  { ...nameColumn, header: "Host", width: "34%" },
  {
    header: "Status",
    kind: "wrap",
    cell: ({ reachable, released, warning }) => (
      <>
        {!reachable ? (
          <Status tone="danger">Unreachable</Status>
        ) : released ? (
          <Status tone="success">Ready to power off</Status>
        ) : (
          <Status tone="info">Running</Status>
        )}
        {warning && <small>{sentence(warning)}</small>}
      </>
    ),
  },
];

/** Shows a status at once, because the hosts may be off before the next read. */
export function showShutdown(status: ClusterShutdown) {
  queryClient.setQueryData(apiQuery("shutdown_get").queryKey, status);
}

/** The progress of a cluster shutdown, while there is one. */
export function ShutdownCard() {
  const phase = useApi("shutdown_get", {}, POLLED).data?.phase ?? "idle";
  const { data, error } = useApi(
    "shutdown_get",
    {},
    { enabled: phase !== "idle", refetchInterval: 1000 },
  );
  const ups = useApi("ups_get", {}, { ...POLLED, enabled: phase !== "idle" });
  const isPowerFailing = ups.data?.shutting_down;
  if (!data || phase === "idle") return null;
  const { vms, hosts, since, request, blockers } = data;
  const running = vms.filter(({ stopped }) => !stopped).map(({ name }) => name);
  const stopped = vms.length - running.length;
  const isSilent = hasCode(error, "unavailable", "timeout");
  const isStalled = !request?.skip_unreachable && hosts.some(({ reachable }) => !reachable);
  return (
    <Card
      title="Cluster shutdown"
      actions={
        !isSilent &&
        !isPowerFailing &&
        (phase === "stopping_vms" || phase === "releasing_storage") && (
          <>
            {isStalled && (
              <ActionButton
                label="Skip unreachable hosts"
                operation="shutdown_start"
                run={() =>
                  track(
                    "Skip unreachable hosts",
                    api("shutdown_start", { body: { ...request, skip_unreachable: true } }),
                  )
                }
              />
            )}
            <ActionButton
              label="Cancel shutdown"
              operation="shutdown_cancel"
              run={() => track("Cancel cluster shutdown", api("shutdown_cancel"))}
            />
          </>
        )
      }
    >
      {isSilent && (
        <Notice tone="info" title="This host no longer responds">
          Below is its last report. Check that every host is off before you cut the power. To start
          the cluster, power on all hosts.
        </Notice>
      )}
      <WarningList title="The shutdown waits for these VMs" items={blockers.map(sentence)} />
      <Properties
        values={{
          Step: STEPS[phase],
          ...(isPowerFailing && { Cause: "Power failure: every UPS is running out" }),
          Requested: since && <RelativeTime at={since} />,
          "VMs stopped": vms.length > 0 && (
            <ProgressBar
              label="VMs stopped"
              percent={(100 * stopped) / vms.length}
              text={`${stopped} of ${vms.length}`}
            />
          ),
          "Still running":
            running.slice(0, NAMES_MAX).join(", ") +
            (running.length > NAMES_MAX ? ` and ${running.length - NAMES_MAX} more` : ""),
          "After power-on": request?.leave_stopped ? "The VMs stay stopped" : "The VMs start again",
        }}
      />
      {phase !== "starting" && <Table label="Hosts to shut down" rows={hosts} columns={columns} />}
    </Card>
  );
}
