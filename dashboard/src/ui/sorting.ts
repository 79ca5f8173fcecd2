import type { Column } from "./Table";

const collator = new Intl.Collator(undefined, { numeric: true });

/** Sorts by `order`, which is a column's header with a leading "-" for descending order. */
export function sortRows<Row>(rows: Row[], columns: Column<Row>[], order: string) {
  const key = columns.find(({ header }) => header === order.replace(/^-/, ""))?.sortKey;
  if (!key) return rows;
  const sign = order.startsWith("-") ? -1 : 1;
  return rows
    .map((row) => ({ row, value: key(row) }))
    .sort(({ value: a }, { value: b }) => {
      return sign * (typeof a === "number" ? a - Number(b) : collator.compare(a, String(b)));
    })
    .map(({ row }) => row);
}
