import { expect, test } from "@playwright/test";
import { sortRows } from "./sorting";

test("repeated sorting follows changed rows, keys and directions", () => {
  const columns = [{ header: "Name", cell: String, sortKey: (row: string) => row.charAt(0) }];
  const sort = (rows: string, order: string) => sortRows(rows.split(" "), columns, order).join(" ");
  expect(sort("b1 a1", "Name")).toBe("a1 b1");
  expect(sort("b2 a1", "Name")).toBe("a1 b2");
  expect(sort("b2 c1", "Name")).toBe("b2 c1");
  expect(sort("b2 c1", "-Name")).toBe("c1 b2");
  expect(sort("b2 c1 d1", "-Name")).toBe("d1 c1 b2");
});
