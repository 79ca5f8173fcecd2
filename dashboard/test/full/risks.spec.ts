// The risks on the overview, as filters of the VM list, with their remedies.

import { expect, test } from "../support/fixtures";

test("a risk leads to its VMs, and is dismissed or removed in bulk", async ({ page, ui, api }) => {
  for (const vm of ["exposed-a", "exposed-b"]) {
    await api.runVm(vm);
    await api.call("vm_pending_update", { vm, body: { vcpus: 2 } });
  }
  const names = page.getByRole("table").getByRole("link");
  const remedy = (name: string) =>
    page.getByRole("group", { name: "Remedies" }).getByRole("button", { name });
  await page.goto("/");
  await expect(page.getByRole("table", { name: "Storage forecast" })).toContainText("dev-1");
  await page.getByRole("link", { name: "Pending changes" }).click();
  await page.getByLabel("Search VMs").fill("exposed-");
  await expect(names).toHaveText(["exposed-a", "exposed-b"]);
  await ui.expectAccessible();

  await page.getByLabel("Select exposed-b").check();
  await remedy("Dismiss").click();
  await ui.submit("Dismiss");
  await expect(names).toHaveText(["exposed-a"]);
  await remedy("Reboot").click();
  await ui.submit("Reboot");
  await expect(names).toHaveCount(0);
  await expect.poll(async () => (await api.vm("exposed-a")).vcpus).toBe(2);
  expect((await api.vm("exposed-b")).vcpus).toBe(1);

  await page.getByLabel("Show dismissed VMs").check();
  await expect(names).toHaveText(["exposed-b"]);
  await remedy("Restore").click();
  await ui.submit("Restore");
  await expect(names).toHaveCount(0);
  for (const vm of ["exposed-a", "exposed-b"]) {
    await api.call("vm_kill", { vm });
    await api.call("vm_delete", { vm });
  }
});

test("a risk of the cluster leads to its remedy", async ({ page, ui }) => {
  await page.goto("/");
  const risk = ui.card("Risks").getByRole("listitem").filter({ hasText: "sent to nobody" });
  await expect(risk).toContainText("Add a webhook or a mail server.");
  await ui.expectAccessible();
  await risk.getByRole("link", { name: "Resolve" }).click();
  await expect(page).toHaveURL(/\/settings$/);
});

test("a risk's finding leaves space for the VM's name", async ({ page, ui, api }) => {
  const vm = "erp-database-02";
  await api.runVm(vm);
  await api.call("vm_pending_update", { vm, body: { vcpus: 2 } });
  for (const width of [1280, 1440, 1920]) {
    await page.setViewportSize({ width, height: 800 });
    await page.goto(`/vms?risk=pending_changes&q=${vm}`);
    await expect(ui.row(vm)).toContainText("Running");
    expect.soft(await ui.cutCells(), `${width} px`).not.toContain(vm);
  }
  await api.call("vm_kill", { vm });
  await api.call("vm_delete", { vm });
});
