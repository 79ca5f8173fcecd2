import type { Host } from "~/api/generated/schema";
import { hostPhase, PhaseStatus } from "~/components/PhaseStatus";
import { linkColumn } from "~/components/columns";
import { paths } from "~/paths";
import { Meter } from "~/ui/Meter";
import type { Column } from "~/ui/Table";

export const hostNameColumn = linkColumn(paths.host);

export const hostStatusColumn: Column<Host> = {
  header: "Status",
  width: 140,
  cell: (host) => <PhaseStatus phase={hostPhase(host)} />,
  sortKey: hostPhase,
};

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
