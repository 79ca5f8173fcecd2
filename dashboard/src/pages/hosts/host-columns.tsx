import { TriangleAlertIcon } from "lucide-react";
import type { Host } from "~/api/generated/schema";
import { POLLED, useApi } from "~/api/queries";
import { hostPhase, PhaseStatus } from "~/components/PhaseStatus";
import { linkColumn } from "~/components/columns";
import { sentence } from "~/format/text";
import { paths } from "~/paths";
import { Meter } from "~/ui/Meter";
import type { Column } from "~/ui/Table";

export const hostNameColumn = linkColumn(paths.host);

export const hostStatusColumn: Column<Host> = {
  header: "Status",
  width: 140,
  cell: (host) => <HostStatus host={host} />,
  sortKey: hostPhase,
};

/** A host with a failed part is still up, so its most severe alert is shown too. */
function HostStatus({ host }: { host: Host }) {
  const alert = useApi("alert_list", {}, POLLED).data?.items.find(
    ({ object }) => object === host.id,
  );
  const message = alert && sentence(alert.message);
  return (
    <span className="row" title={message}>
      <PhaseStatus phase={hostPhase(host)} />
      {alert && (
        <TriangleAlertIcon
          role="img"
          aria-label={message}
          data-tone={alert.severity === "critical" ? "danger" : "warning"}
        />
      )}
    </span>
  );
}

/** RAM plus the memory tier, in MiB. */
export const memoryCapacity = (host: Host) => host.inventory.memory + (host.memory_tier?.size ?? 0);

export const hostMemoryColumn: Column<Host> = {
  header: "Memory reserved",
  sortKey: (host) => host.memory_promised / memoryCapacity(host),
  cell: (host) =>
    host.witness ? (
      <span className="muted">Runs no VMs</span>
    ) : (
      <Meter
        label={`Memory reserved on ${host.name}`}
        percent={(100 * host.memory_promised) / memoryCapacity(host)}
      />
    ),
};
