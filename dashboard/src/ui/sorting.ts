import type { Column } from "./Table";

type Value = string | number;

const collator = new Intl.Collator(undefined, { numeric: true });
/** By sort key. Collation is slow, and most updates of a list leave the sorted values unchanged. */
const lastSorts = new WeakMap<object, { sign: number; values: Value[]; indexes: number[] }>();

/** Sorts by `order`, which is a column's header with a leading "-" for descending order. */
export function sortRows<Row>(rows: Row[], columns: Column<Row>[], order: string) {
  const key = columns.find(({ header }) => header === order.replace(/^-/, ""))?.sortKey;
  if (!key) return rows;
  const sign = order.startsWith("-") ? -1 : 1;
  const values = rows.map((row) => key(row));
  let sort = lastSorts.get(key);
  if (sort?.sign !== sign || !areEqual(sort.values, values)) {
    sort = { sign, values, indexes: sortedIndexes(values, sign) };
    lastSorts.set(key, sort);
  }
  return sort.indexes.map((index) => rows[index] as Row);
}

const areEqual = (a: Value[], b: Value[]) =>
  a.length === b.length && a.every((value, index) => value === b[index]);

function sortedIndexes(values: Value[], sign: number) {
  return values
    .map((value, index) => ({ value, index }))
    .sort(({ value: a }, { value: b }) => {
      return sign * (typeof a === "number" ? a - Number(b) : collator.compare(a, String(b)));
    })
    .map(({ index }) => index);
}
