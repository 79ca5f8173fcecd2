import { ChevronUpIcon, Columns3Icon, MonitorIcon, XIcon } from "lucide-react";
import { lazy, Suspense, useMemo } from "react";
import type { RiskKind, Vm } from "~/api/generated/schema";
import { selectedProject } from "~/api/project";
import { useApi, useItems } from "~/api/queries";
import { RISK_LABELS, useRisksByVm } from "~/api/risks";
import { useVmUsage, vmMatcher } from "~/api/vm-usage";
import { ExportButton } from "~/components/ExportButton";
import { Page } from "~/components/Page";
import { knownPhase } from "~/components/PhaseStatus";
import { QueryView } from "~/components/QueryView";
import { ActionButton, CreateButton } from "~/components/actions";
import { ErrorNotice } from "~/components/notices";
import { distinctNames, humanize, plural, sentence } from "~/format/text";
import { createVmAction, importOvaAction } from "~/forms/create-actions";
import { useUrlState } from "~/hooks/use-url-state";
import { useCurrentVms } from "~/shell/vm-commands";
import { Button } from "~/ui/Button";
import { openDialog } from "~/ui/Dialog";
import { Table } from "~/ui/Table";
import { namedChoices, Select } from "~/ui/choice-fields";
import { EmptyState } from "~/ui/placeholders";
import { sortRows } from "~/ui/sorting";
import { SearchBox } from "~/ui/text-fields";
import { useSelection } from "~/ui/use-selection";
import { VmMenu } from "./VmMenu";
import { ColumnChooser } from "./column-choice";
import { SavedViews } from "./saved-views";
import { isOptional, nameColumn, useAllVmColumns, useVmColumns, type VmColumn } from "./vm-columns";
import { useVmGroups } from "./vm-groups";

const RiskBar = lazy(() => import("./RiskBar"));

const PHASES = ["running", "stopped", "suspended", "paused", "failed", "unknown"].map((value) => ({
  value,
  label: humanize(value),
}));

export function VmsPage() {
  const vms = useApi("vm_list", {}, { staleTime: Infinity });
  return (
    <Page
      title="Virtual machines"
      description={
        selectedProject() ? "The VMs of the selected project." : "Every VM that you can view."
      }
      actions={
        <>
          <ActionButton {...importOvaAction} />
          <CreateButton {...createVmAction} />
        </>
      }
    >
      <QueryView query={vms}>
        {({ items }) =>
          items.length > 0 ? (
            <VmTable vms={items} />
          ) : (
            <EmptyState icon={MonitorIcon} title="No virtual machines yet">
              Create a VM from an ISO or a disk image, or import an OVA from vSphere.
            </EmptyState>
          )
        }
      </QueryView>
    </Page>
  );
}

function VmTable({ vms }: { vms: Vm[] }) {
  const search = useUrlState("q");
  const phase = useUrlState("status");
  const host = useUrlState("host");
  const tag = useUrlState("tag");
  const risk = useUrlState("risk");
  const dismissed = useUrlState("dismissed");
  const { query: riskQuery, byVm: risks } = useRisksByVm(risk.value, !!dismissed.value);
  const order = useUrlState("sort", "Name");
  const hosts = useItems("host_list").filter(({ witness }) => !witness);
  const chosen = useVmColumns();
  const columns = useMemo(() => {
    const value = (vm: Vm) => sentence(risks.get(vm.id)?.message ?? "");
    const cell = (vm: Vm) => <span title={value(vm)}>{value(vm)}</span>;
    const finding: VmColumn = { header: "Finding", kind: "wrap", width: 400, value, cell };
    return risk.value ? [...chosen.slice(0, 1), finding, ...chosen.slice(1)] : chosen;
  }, [chosen, risk.value, risks]);
  const allColumns = useAllVmColumns();
  const usage = useVmUsage();

  // A keystroke repeats no sorting, and a new measurement does not repeat the sorting by name.
  const byName = useMemo(() => sortRows(vms, [nameColumn], "Name"), [vms]);
  const sorted = useMemo(
    () => (order.value === "Name" ? byName : sortRows(byName, allColumns, order.value)),
    [byName, allColumns, order.value],
  );
  // A saved view can name a tag that no VM has any more.
  const tags = useMemo(
    () => distinctNames([tag.value, ...vms.flatMap((vm) => vm.tags ?? [])]).filter(Boolean),
    [vms, tag.value],
  );
  const rows = useMemo(() => {
    const matches = vmMatcher(search.value, usage);
    return sorted.filter(
      (vm) =>
        (!phase.value || knownPhase(vm) === phase.value) &&
        (!host.value || vm.host === host.value) &&
        (!tag.value || vm.tags?.some((it) => it.toLowerCase() === tag.value.toLowerCase())) &&
        (!risk.value || risks.has(vm.id)) &&
        matches(vm),
    );
  }, [sorted, usage, search.value, phase.value, host.value, tag.value, risk.value, risks]);
  const groups = useVmGroups(rows, allColumns);
  const selection = useSelection(groups.ordered);
  useCurrentVms(selection.rows);
  const optional = allColumns.filter(isOptional).map(({ header }) => header);

  return (
    <>
      <div className="toolbar">
        <SavedViews />
        <span className="grow" />
        {groups.controls}
      </div>
      <div className="toolbar">
        <SearchBox label="Search VMs" {...search} />
        <Select aria-label="Filter by status" none="All statuses" choices={PHASES} {...phase} />
        {hosts.length > 0 && (
          <Select
            aria-label="Filter by host"
            none="All hosts"
            choices={namedChoices(hosts)}
            {...host}
          />
        )}
        <Select
          aria-label="Filter by tag"
          none="All tags"
          choices={tags.map((value) => ({ value, label: value }))}
          {...tag}
        />
        <Select aria-label="Filter by risk" none="No risk filter" choices={RISK_LABELS} {...risk} />
        <span className="count" role="status">
          {plural(rows.length, "VM")}
        </span>
        <Button
          icon={Columns3Icon}
          onClick={() => openDialog(<ColumnChooser headers={optional} />)}
        >
          Columns
        </Button>
        <ExportButton name="vms" table={() => exportTable(rows, columns)} />
      </div>
      {risk.value in RISK_LABELS && (
        <Suspense>
          <ErrorNotice error={riskQuery.error} />
          <RiskBar
            kind={risk.value as RiskKind}
            vms={selection.rows.length > 0 ? selection.rows : rows}
            risks={risks}
            dismissed={!!dismissed.value}
            onDismissedChange={(shown) => dismissed.onChange(shown ? "1" : "")}
          />
        </Suspense>
      )}
      {selection.rows.length > 0 && <SelectionBar vms={selection.rows} onClear={selection.clear} />}
      <Table
        label="Virtual machines"
        rows={rows}
        groups={groups.tableGroups(selection.checkbox)}
        columns={[selection.column, ...columns]}
        rowKey={(vm) => vm.id}
        order={order}
        empty={riskQuery.isLoading ? "Loading…" : "No VMs match these filters."}
      />
    </>
  );
}

function SelectionBar({ vms, onClear }: { vms: Vm[]; onClear: () => void }) {
  return (
    <div className="bulk-bar" role="group" aria-label="Bulk actions">
      <strong>{vms.length} selected</strong>
      <VmMenu
        vms={vms}
        label="Actions for the selection"
        className="button"
        trigger={
          <>
            Actions <ChevronUpIcon />
          </>
        }
      />
      <Button variant="ghost" icon={XIcon} aria-label="Clear selection" onClick={onClear} />
    </div>
  );
}

function exportTable(vms: Vm[], shown: VmColumn[]) {
  const columns = shown.filter(({ kind }) => kind !== "control");
  return [
    columns.map(({ header, unit }) => (unit ? `${header} (${unit})` : header)),
    ...vms.map((vm) => columns.map(({ value, sortKey }) => (value ?? sortKey)?.(vm))),
  ];
}
