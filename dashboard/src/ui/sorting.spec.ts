import { expect, test } from "@playwright/test";
import { groupRows, sortRows } from "./sorting";

test("repeated sorting follows changed rows, keys and directions", () => {
  const columns = [{ header: "Name", cell: String, sortKey: (row: string) => row.charAt(0) }];
  const sort = (rows: string, order: string) => sortRows(rows.split(" "), columns, order).join(" ");
  expect(sort("b1 a1", "Name")).toBe("a1 b1");
  expect(sort("b2 a1", "Name")).toBe("a1 b2");
  expect(sort("b2 c1", "Name")).toBe("b2 c1");
  expect(sort("b2 c1", "-Name")).toBe("c1 b2");
  expect(sort("b2 c1 d1", "-Name")).toBe("d1 c1 b2");
});

test("names that differ only in case form one group", () => {
  const rows = [{ tag: "env:prod" }, { tag: "ENV:prod" }];
  expect(groupRows(rows, ({ tag }) => [tag])).toEqual([{ name: "env:prod", rows }]);
});
