import { expect, test } from "../support/fixtures";

test("a nested resource pool is created, gets a VM and is edited", async ({ page, ui, api }) => {
  await api.call("resource_pool_create", { body: { name: "rp-top" } });
  await api.runVm("pooled", { memory: 64 });
  await page.goto("/resource-pools");
  await ui.button("Create resource pool").click();
  await ui.expectAccessible();
  await ui.submit("Create", { Name: "rp-web", Parent: "rp-top", "CPU limit (CPUs)": "1.5" });

  await page.goto("/vms/pooled");
  await ui.choose("pooled", "Change resource pool");
  await ui.submit("Save", { "Resource pool": "rp-web" });
  await expect(ui.card("Details")).toContainText("rp-web");

  await page.goto("/resource-pools");
  await ui.choose("rp-web", "Edit");
  await ui.submit("Save", { "CPU shares": "8000" });
  await expect(ui.row("rp-web")).toContainText(/rp-top \/ rp-web8000 sharesLimit 1.5 CPUs.*64 MiB/);
});
