import { useMemo, useState } from "react";
import type { ImportSourceVm } from "~/api/generated/schema";
import { textColumn } from "~/components/columns";
import { sourceNames } from "~/forms/import-plan-fields";
import { humanize, plural, searchMatcher } from "~/format/text";
import { formatBytes, formatMib } from "~/format/units";
import { type Column, Table } from "~/ui/Table";
import { Select } from "~/ui/choice-fields";
import { sortRows } from "~/ui/sorting";
import { SearchBox } from "~/ui/text-fields";
import type { Binding } from "~/ui/use-form";

/** Text from the source. Its direction marks must not reorder the text around it. */
export function sourceTextColumn<Row>(header: string, text: (row: Row) => string): Column<Row> {
  return { header, cell: (row) => <bdi title={text(row)}>{text(row)}</bdi>, sortKey: text };
}

const diskBytes = ({ disks }: ImportSourceVm) =>
  disks.reduce((sum, { size_bytes }) => sum + size_bytes, 0);

const COLUMNS: Column<ImportSourceVm>[] = [
  { ...sourceTextColumn<ImportSourceVm>("Name", ({ name }) => name), phoneWidth: "auto" },
  sourceTextColumn("Folder", ({ folder }) => folder),
  {
    ...textColumn<ImportSourceVm>(
      "State",
      ({ unavailable, template, power }) =>
        humanize(unavailable ?? (template ? "template" : power)),
      110,
    ),
    phoneWidth: 100,
  },
  {
    header: "Compute",
    width: 150,
    cell: ({ vcpus, memory }) => `${plural(vcpus, "vCPU")}, ${formatMib(memory)}`,
    sortKey: ({ memory }) => memory,
  },
  { header: "Disks", width: 100, cell: (vm) => formatBytes(diskBytes(vm)), sortKey: diskBytes },
  textColumn("Snapshots", ({ snapshots }) => snapshots, 100),
  sourceTextColumn("Networks", ({ nics }) => nics.map(({ network }) => network).join(", ")),
];

interface Props {
  vms: ImportSourceVm[];
  /** The IDs of the chosen VMs, including those that a filter hides. */
  chosen?: Binding<string[]>;
}

export function SourceVmTable({ vms, chosen }: Props) {
  const [search, setSearch] = useState("");
  const [folder, setFolder] = useState("");
  const [order, setOrder] = useState("Name");
  const sorted = useMemo(() => sortRows(vms, COLUMNS, order), [vms, order]);
  const folders = useMemo(() => sourceNames(vms).folders, [vms]);
  const matches = searchMatcher(search);
  const rows = sorted.filter(
    (vm) => matches(vm.name) && (!folder || `${vm.folder}/`.startsWith(`${folder}/`)),
  );
  return (
    <>
      <div className="toolbar">
        <SearchBox label="Search VMs" value={search} onChange={setSearch} />
        <Select
          aria-label="Filter by folder"
          none="All folders"
          choices={folders.map((value) => ({ value, label: value }))}
          value={folder}
          onChange={setFolder}
        />
        <span className="count" role="status">
          {plural(rows.length, "VM")}
          {chosen && `, ${chosen.value.length} selected in total`}
        </span>
      </div>
      <Table
        label="VMs of the source"
        rows={rows}
        columns={chosen ? [choiceColumn(rows, chosen), ...COLUMNS] : COLUMNS}
        rowKey={({ id }) => id}
        order={{ value: order, onChange: setOrder }}
        empty={vms.length > 0 ? "No VMs match these filters." : "The user can see no VMs."}
      />
    </>
  );
}

function choiceColumn(
  rows: ImportSourceVm[],
  { value, onChange }: Binding<string[]>,
): Column<ImportSourceVm> {
  const chosen = new Set(value);
  function checkbox(label: string, vms: ImportSourceVm[]) {
    const ids = new Set(vms.map(({ id }) => id));
    const checked = vms.every(({ id }) => chosen.has(id));
    const toggle = () =>
      onChange(checked ? value.filter((id) => !ids.has(id)) : [...new Set([...value, ...ids])]);
    return <input type="checkbox" aria-label={label} checked={checked} onChange={toggle} />;
  }
  return {
    header: "Selection",
    kind: "control",
    width: 34,
    headerCell: checkbox("Select all", rows),
    cell: (vm) => checkbox(`Select ${vm.name}`, [vm]),
  };
}
