import { useState } from "react";
import type { Column } from "./Table";

/** A checkbox column. Shift selects a range. Rows that a filter hides do not count as selected. */
export function useSelection<Row extends { id: string; name: string }>(visible: Row[]) {
  const [ids, setIds] = useState(new Set<string>());
  const [anchor, setAnchor] = useState<string>();
  const rows = ids.size > 0 ? visible.filter(({ id }) => ids.has(id)) : [];
  const all = rows.length === visible.length;

  function toggle(id: string, asRange: boolean) {
    const to = visible.findIndex((row) => row.id === id);
    const start = asRange ? visible.findIndex((row) => row.id === anchor) : -1;
    const from = start < 0 ? to : start;
    const next = new Set(ids);
    for (const row of visible.slice(Math.min(from, to), Math.max(from, to) + 1)) {
      if (ids.has(id)) next.delete(row.id);
      else next.add(row.id);
    }
    setIds(next);
    setAnchor(id);
  }

  const column: Column<Row> = {
    header: "Selection",
    kind: "control",
    width: 34,
    headerCell: (
      <input
        type="checkbox"
        aria-label="Select all"
        checked={all}
        ref={(input) => {
          if (input) input.indeterminate = !all && rows.length > 0;
        }}
        onChange={() => setIds(new Set(all ? [] : visible.map(({ id }) => id)))}
      />
    ),
    cell: ({ id, name }) => (
      <input
        type="checkbox"
        aria-label={`Select ${name}`}
        checked={ids.has(id)}
        onChange={({ nativeEvent }) => toggle(id, (nativeEvent as MouseEvent).shiftKey)}
      />
    ),
  };
  return { rows, column, clear: () => setIds(new Set()) };
}
