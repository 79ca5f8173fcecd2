// Pages and forms that refer to objects which are renamed, deleted or not yet usable.

import type { AlertRuleSpec } from "~/api/generated/schema";
import { expect, test } from "../support/fixtures";

test.use({ clusterFlags: "--hosts=1 --pending-host" });

test("the tag filter ignores case", async ({ page, api }) => {
  await api.createVm("lower", { tags: ["env:prod"] });
  await api.createVm("upper", { tags: ["ENV:prod"] });
  await page.goto("/vms?tag=env:prod");
  await expect(page.getByRole("table").getByRole("link")).toHaveText(["lower", "upper"]);
  await expect(page.getByRole("option", { name: "env:prod" })).toHaveCount(1);
});

test("a deleted VM is cleared from an alert rule", async ({ page, ui, api }) => {
  for (const vm of ["kept", "gone"]) await api.createVm(vm);
  const body = {
    metric: "cpu_percent",
    levels: { warning: 90 },
    selection: { vms: ["kept", "gone"] },
  } satisfies AlertRuleSpec;
  await api.call("alert_rule_set", { rule: "busy", body });
  await api.call("vm_delete", { vm: "gone" });
  await page.goto("/alerts");
  await ui.choose("busy", "Edit");
  await expect(ui.dialog.getByLabel("kept")).toBeChecked();
  await ui.dialog.getByLabel("Deleted or hidden").click();
  await ui.submit("Save");
  await expect(ui.row("busy")).toContainText("1 VM");
});

test("a page that was opened by name follows a rename", async ({ page, ui, api }) => {
  const { id } = (await api.createNetwork("before", "10.93.0.0/24")).object;
  await page.goto("/networks/before");
  await ui.button("Edit").first().click();
  await ui.submit("Save", { Name: "after" });
  await expect(ui.heading("after")).toBeVisible();
  await expect(page).toHaveURL(`/networks/${id}`);
});

test("a waiting host has only its summary", async ({ page, api }) => {
  const { items } = await api.call("host_list");
  await page.goto(`/hosts/${items.find(({ phase }) => phase === "pending")?.id}`);
  await expect(page.getByRole("navigation", { name: "Sections" })).toHaveText("Summary");
});

test("security groups of one name show their projects", async ({ page, ui, api }) => {
  await api.call("project_create", { body: { name: "shop" } });
  for (const project of ["default", "shop"]) {
    const request = { data: { name: "web", rules: [] }, headers: { "Lqx-Project": project } };
    await expect(await api.context.post("/api/v1/security-groups", request)).toBeOK();
  }
  await page.goto("/security-groups");
  await ui.button("Create security group").click();
  await expect(ui.dialog.getByRole("option", { name: "web (shop)" })).toBeAttached();
});
