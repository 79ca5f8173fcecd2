import type { UseQueryResult } from "@tanstack/react-query";
import type { LucideIcon } from "lucide-react";
import type { Condition } from "~/api/generated/schema";
import { humanize, plural, searchMatcher } from "~/format/text";
import { useUrlState } from "~/hooks/use-url-state";
import { type Column, Table } from "~/ui/Table";
import { EmptyState } from "~/ui/placeholders";
import { sortRows } from "~/ui/sorting";
import { SearchBox } from "~/ui/text-fields";
import { QueryView } from "./QueryView";
import { ConditionNotice } from "./notices";
import { useProjectColumn } from "./ownership";

interface Listed {
  id?: string;
  name?: string;
  condition?: Condition | null;
}

interface ObjectListProps<Row> {
  /** The singular name of the listed objects. */
  noun: string;
  icon: LucideIcon;
  query: UseQueryResult<{ items: Row[] }>;
  columns: Column<Row>[];
  /** Explains what the objects are for, while there are none. */
  empty: string;
  /** A column's header, with a leading "-" for descending order. */
  defaultOrder?: string;
  rowKey?: (row: Row) => string;
  searchText?: (row: Row) => string;
}

const CONDITIONS_MAX = 5;

/** A page's main list, with search, sorting, and its loading, empty and error states. */
export function ObjectList<Row extends Listed>({
  noun,
  icon,
  query,
  columns: ownColumns,
  empty,
  defaultOrder = "Name",
  rowKey = ({ id, name }) => String(id ?? name),
  searchText = ({ name = "" }) => name,
}: ObjectListProps<Row>) {
  const search = useUrlState("q");
  const order = useUrlState("sort", defaultOrder);
  const columns = useProjectColumn(ownColumns, query.data?.items);
  const matches = searchMatcher(search.value);
  return (
    <QueryView query={query}>
      {({ items }) => {
        if (items.length === 0)
          return (
            <EmptyState icon={icon} title={`No ${noun}s yet`}>
              {empty}
            </EmptyState>
          );
        const rows = sortRows(
          items.filter((row) => matches(searchText(row))),
          columns,
          order.value,
        );
        return (
          <>
            {rows
              .filter((row) => row.condition)
              .slice(0, CONDITIONS_MAX)
              .map((row) => (
                <ConditionNotice key={rowKey(row)} name={row.name} condition={row.condition} />
              ))}
            <div className="toolbar">
              <SearchBox label={`Search ${noun}s`} {...search} />
              <span className="count">{plural(rows.length, noun)}</span>
            </div>
            <Table
              label={humanize(`${noun}s`)}
              rows={rows}
              columns={columns}
              rowKey={rowKey}
              order={order}
              empty={`No ${noun}s match your search.`}
            />
          </>
        );
      }}
    </QueryView>
  );
}
