import { expect, test } from "@playwright/test";
import type { Vm } from "~/api/generated/schema";
import { vmMatcher } from "./vm-usage";

test("a search matches an address only if it looks like one", () => {
  const vm = { name: "payroll", nics: [{ mac: "52:4c:51:7f:db:09", address: "10.0.0.7" }] } as Vm;
  const finds = (search: string) => vmMatcher(search, new Map())(vm);
  expect(["db", "db-09", "10"].filter(finds)).toEqual([]);
  const found = ["PAY", "db:09", "524C517FDB09", "52-4c-51", "0.0.7", "pay 10.0."];
  expect(found.filter(finds)).toEqual(found);
});
