import { expect, test } from "@playwright/test";
import { addressProblem, nameProblem, subnetProblem, tagsProblem } from "./validate";

test("names follow the API's rule", () => {
  const good = ["", "a", "DC01", "Büro PC (2)", "خادم", "हिन्दी", "c++", "me@example.org"];
  expect(good.filter((name) => nameProblem(name))).toEqual([]);
  const uuid = "00000000-0000-0000-0000-000000000000";
  const bad = ["web/01", "env:prod", "-a", "a-", "a ", "=1+1", "<b>", "a".repeat(64), uuid];
  expect(bad.filter((name) => !nameProblem(name))).toEqual([]);
});

test("an unfinished text is refused only if no ending can repair it", () => {
  expect(nameProblem("web-", false)).toBeUndefined();
  expect(nameProblem("web/", false)).toContain("cannot contain “/”");
  expect(tagsProblem("web, env:", false)).toBeUndefined();
  expect(tagsProblem("env:, web", false)).toContain("cannot end with “:”");
  expect(subnetProblem("10.", false)).toBeUndefined();
});

test("tags, addresses and subnets", () => {
  expect(tagsProblem("env:prod, team=db, k8s/node,")).toBeUndefined();
  expect(addressProblem("10.0.0.1") ?? subnetProblem("10.0.0.0/24")).toBeUndefined();
  expect(["10.0.0", "10.0.0.256", "10.0.0.1/8"].filter((it) => !addressProblem(it))).toEqual([]);
  expect(subnetProblem("10.0.0.0")).toContain("prefix length");
});
