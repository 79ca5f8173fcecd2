import { TriangleAlertIcon } from "lucide-react";
import { useMemo } from "react";
import { useSpansProjects } from "~/api/access";
import type { Vm } from "~/api/generated/schema";
import { projectOf } from "~/api/project";
import { useAllowed, useNames } from "~/api/queries";
import { addressesOf, type UsageById, useVmUsage } from "~/api/vm-usage";
import { knownPhase, PhaseStatus, vmPhase } from "~/components/PhaseStatus";
import { controlColumn, linkColumn, phaseColumn, textColumn } from "~/components/columns";
import { projectColumn } from "~/components/ownership";
import type { CsvValue } from "~/format/csv";
import { OS_LABELS } from "~/format/labels";
import { humanize, sentence } from "~/format/text";
import { formatUptime } from "~/format/time";
import { formatBytes, MIB, possibleCpu } from "~/format/units";
import { paths } from "~/paths";
import { Tags } from "~/ui/Status";
import type { Column } from "~/ui/Table";
import { VmMenu } from "./VmMenu";
import { useChosenColumns } from "./column-choice";

export interface VmColumn extends Column<Vm> {
  /** The exported value. Default: the sort key. */
  value?: (vm: Vm) => CsvValue;
  /** The unit of the exported value. */
  unit?: string;
}

export const nameColumn: VmColumn = { ...linkColumn(paths.vm), minWidth: 136, phoneWidth: "auto" };

function statusNote({ replica_role: role, needs_source }: Vm) {
  // A standby's disks are incomplete during every update, which needs no attention.
  if (needs_source && role !== "standby") return "Needs source";
  return role === "source" ? "Replicated" : humanize(role ?? "");
}

const statusColumn: VmColumn = {
  ...phaseColumn,
  width: 120,
  phoneWidth: 104,
  sortKey: knownPhase,
  value: (vm) => knownPhase(vm) + (statusNote(vm) && ` (${statusNote(vm).toLowerCase()})`),
  cell: (vm) => (
    <span className="row" title={sentence(vm.condition?.cause ?? "")}>
      <span>
        <PhaseStatus phase={vmPhase(vm)} />
        {statusNote(vm) && <small className="status-note">{statusNote(vm)}</small>}
      </span>
      {vm.condition && (
        <TriangleAlertIcon
          data-tone="warning"
          role="img"
          aria-label={sentence(vm.condition.cause)}
        />
      )}
    </span>
  ),
};

const actionsColumn = controlColumn<Vm>((vm) => <VmMenu vms={[vm]} />);

/** The columns that the user has chosen. */
export function useVmColumns() {
  const [all, chosen] = [useAllVmColumns(), useChosenColumns()];
  return useMemo(
    () => all.filter((column) => !isOptional(column) || chosen.includes(column.header)),
    [all, chosen],
  );
}

export const isOptional = (column: VmColumn) => column !== nameColumn && column !== actionsColumn;

export function useAllVmColumns() {
  const hostNames = useNames("host_list");
  const projectNames = useNames("project_list");
  const withHost = useAllowed()("host_list");
  const withProject = useSpansProjects();
  const usage = useVmUsage();
  return useMemo((): VmColumn[] => {
    const projectName = (vm: Vm) => projectNames.get(projectOf(vm)) ?? "";
    const tags = (vm: Vm) => vm.tags?.join(", ") ?? "";
    return [
      nameColumn,
      ...(withProject ? [{ ...projectColumn, width: 90, sortKey: projectName }] : []),
      statusColumn,
      ...(withHost ? [textColumn("Host", (vm: Vm) => hostNames.get(vm.host), 96)] : []),
      textColumn("Guest OS", (vm) => OS_LABELS[vm.os ?? "generic"], 130),
      numberColumn("vCPUs", 76, (vm) => vm.vcpus, String),
      ...usageColumns(usage),
      textColumn("MAC address", (vm) => vm.nics.map((nic) => nic.mac).join(", ") || null, 150),
      {
        header: "Tags",
        kind: "wrap",
        width: "10%",
        cell: (vm) => (
          <span title={tags(vm)}>
            <Tags tags={vm.tags} />
          </span>
        ),
        sortKey: tags,
      },
      textColumn("Notes", (vm) => vm.notes),
      actionsColumn,
    ];
  }, [hostNames, projectNames, withHost, withProject, usage]);
}

function usageColumns(usage: UsageById): VmColumn[] {
  // A measurement can be ten seconds older than the VM's phase.
  const live = (vm: Vm) =>
    /^(stopped|suspended|failed|unknown)$/.test(knownPhase(vm)) ? null : usage.get(vm.id);
  const addresses = (vm: Vm) => addressesOf(vm, usage.get(vm.id));
  const now = Date.now();
  const uptime = (vm: Vm) => {
    const start = live(vm)?.started_at;
    return start && Math.max(0, Math.floor((now - start) / 1000));
  };
  const percent = (value: number) => `${Math.round(value)}%`;
  const bytes = (header: string, width: number, value: (vm: Vm) => number | null | undefined) =>
    numberColumn(header, width, value, formatBytes, "bytes");
  return [
    {
      ...numberColumn("CPU", 64, (vm) => possibleCpu(live(vm)?.cpu_percent), percent, "%"),
      phoneWidth: 58,
    },
    bytes("Memory used", 116, (vm) => live(vm)?.memory_bytes),
    bytes("Memory", 86, (vm) => vm.memory * MIB),
    bytes("Storage used", 116, (vm) => usage.get(vm.id)?.storage_used_bytes),
    bytes("Storage", 86, (vm) => vm.storage?.provisioned_bytes),
    {
      header: "Address",
      width: 136,
      cell: (vm) => addressCell(addresses(vm)),
      // VMs without an address come last.
      sortKey: (vm) => addresses(vm)[0] ?? "z",
      value: (vm) => addresses(vm).join(", "),
    },
    numberColumn("Uptime", 96, uptime, formatUptime, "seconds"),
  ];
}

function numberColumn(
  header: string,
  width: number,
  value: (vm: Vm) => number | null | undefined,
  format: (value: number) => string,
  unit?: string,
): VmColumn {
  return {
    ...{ header, width, value, unit },
    kind: "number",
    sortKey: (vm) => value(vm) ?? -1,
    cell(vm) {
      const number = value(vm);
      return typeof number === "number" ? format(number) : undefined;
    },
  };
}

function addressCell(addresses: string[]) {
  if (addresses.length === 0) return undefined;
  return (
    <span title={addresses.join("\n")}>
      {addresses[0]}
      {addresses.length > 1 && <span className="muted"> +{addresses.length - 1}</span>}
    </span>
  );
}
