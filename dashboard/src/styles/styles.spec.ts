import { expect, test } from "@playwright/test";
import { readdirSync, readFileSync } from "node:fs";

// Whatever comes before the combinator, each new row of a list would restyle all rows after it.
test("no rule selects arbitrary siblings", () => {
  const sheets = readdirSync("src/styles").filter((name) => name.endsWith(".css"));
  const rules = sheets.flatMap(
    (name) => readFileSync(`src/styles/${name}`, "utf8").match(/.*~ \*.*/g) ?? [],
  );
  expect(rules).toEqual([]);
});
