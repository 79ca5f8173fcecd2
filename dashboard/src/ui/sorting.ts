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

/**
 * Groups rows by name, ignoring case, in their order. Rows without a name come last, under "". A row
 * with several names is copied, so that a selection can tell its places apart.
 */
export function groupRows<Row extends object>(rows: Row[], namesOf: (row: Row) => string[]) {
  const groups = new Map<string, { name: string; rows: Row[] }>();
  for (const row of rows) {
    const names = namesOf(row);
    (names.length > 0 ? names : [""]).forEach((name, index) => {
      const key = name.toLowerCase();
      if (!groups.has(key)) groups.set(key, { name, rows: [] });
      groups.get(key)?.rows.push(index > 0 ? { ...row } : row);
    });
  }
  return [...groups.values()].sort(
    ({ name: a }, { name: b }) => Number(!a) - Number(!b) || collator.compare(a, b),
  );
}
