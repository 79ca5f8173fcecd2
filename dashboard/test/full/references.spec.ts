// Pages and forms that refer to objects which are renamed, deleted or not yet usable.

import { expect, test } from "../support/fixtures";

test.use({ clusterFlags: "--hosts=1 --pending-host" });

test("the tag filter ignores case", async ({ page, api }) => {
  await api.createVm("lower", { tags: ["env:prod"] });
  await api.createVm("upper", { tags: ["ENV:prod"] });
  await page.goto("/vms?tag=env:prod");
  await expect(page.getByRole("table").getByRole("link")).toHaveText(["lower", "upper"]);
  await expect(page.getByRole("option", { name: "env:prod" })).toHaveCount(1);
});
