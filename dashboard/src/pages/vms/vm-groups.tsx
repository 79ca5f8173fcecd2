// Divides the VM list into groups that can be collapsed and selected.

import { ChevronDownIcon, ChevronRightIcon } from "lucide-react";
import { type ReactNode, useMemo } from "react";
import type { Vm } from "~/api/generated/schema";
import { knownPhase } from "~/components/PhaseStatus";
import { foldersOf, isFolderTag } from "~/format/folders";
import { plural } from "~/format/text";
import { useUrlState } from "~/hooks/use-url-state";
import { Button } from "~/ui/Button";
import type { RowGroup } from "~/ui/Table";
import { Select } from "~/ui/choice-fields";
import { groupRows } from "~/ui/sorting";
import type { VmColumn } from "./vm-columns";

/** In the `collapsed` parameter, turns the listed groups into the expanded ones. */
const ALL = "*";

/** The ways to group. Project and host are offered only to users who have those columns. */
function groupings(columns: VmColumn[]) {
  const byColumn = (name: string) => {
    const key = columns.find(({ header }) => header.toLowerCase() === name)?.sortKey;
    return key && ((vm: Vm) => [String(key(vm))].filter(Boolean));
  };
  return Object.entries({
    project: byColumn("project"),
    folder: foldersOf,
    tag: ({ tags = [] }: Vm) => tags.filter((tag) => !isFolderTag(tag)),
    host: byColumn("host"),
  }).filter(([, namesOf]) => namesOf);
}

export function useVmGroups(vms: Vm[], columns: VmColumn[]) {
  const by = useUrlState("group");
  const collapsed = useUrlState("collapsed");
  const available = useMemo(() => groupings(columns), [columns]);
  const groups = useMemo(() => {
    const namesOf = available.find(([name]) => name === by.value)?.[1];
    return namesOf && groupRows(vms, namesOf);
  }, [vms, available, by.value]);
  const listed = collapsed.value.toLowerCase().split(",").filter(Boolean);
  // A name starts with a letter or digit and has no comma.
  const keyOf = (name: string) => name.toLowerCase() || "-";
  const isOpen = (name: string) => listed.includes(ALL) === listed.includes(keyOf(name));
  const anyOpen = groups?.some(({ name }) => isOpen(name));

  function toggle(key: string) {
    const others = listed.filter((it) => it !== key);
    collapsed.onChange((listed.includes(key) ? others : [...others, key]).join());
  }

  const tableGroups = (checkbox: (label: string, vms: Vm[]) => ReactNode) =>
    groups?.map(({ name, rows }): RowGroup<Vm> => {
      const label = name || `No ${by.value}`;
      const running = rows.filter((vm) => knownPhase(vm) === "running").length;
      const heading = (
        <>
          {checkbox(`Select group ${label}`, rows)}
          <button type="button" aria-expanded={isOpen(name)} onClick={() => toggle(keyOf(name))}>
            {isOpen(name) ? <ChevronDownIcon /> : <ChevronRightIcon />}
            {label}
          </button>
          <span className="muted">
            {plural(rows.length, "VM")}, {running} running
          </span>
        </>
      );
      return { key: name, heading, rows: isOpen(name) ? rows : [] };
    });

  const controls = (
    <>
      {groups && (
        <Button variant="ghost" onClick={() => collapsed.onChange(anyOpen ? ALL : "")}>
          {anyOpen ? "Collapse all" : "Expand all"}
        </Button>
      )}
      <Select
        aria-label="Group by"
        none="No grouping"
        choices={available.map(([value]) => ({ value, label: `Group by ${value}` }))}
        value={by.value}
        onChange={(value) => {
          collapsed.onChange("");
          by.onChange(value);
        }}
      />
    </>
  );
  const ordered = useMemo(() => groups?.flatMap(({ rows }) => rows) ?? vms, [groups, vms]);
  return { ordered, tableGroups, controls };
}
