import { expect, test } from "../support/fixtures";

test("a deleted VM returns by Undo and from the trash, until it is purged", async ({
  page,
  ui,
  api,
}) => {
  await api.createNetwork("oops-lan", "10.91.0.0/24");
  const disks = [await api.createDisk("oops-root")];
  const { id } = await api.createVm("oops", { disks, nics: [{ network: "oops-lan" }] });
  await page.goto("/vms?q=oops");
  await ui.choose("oops", "Delete");
  await expect(ui.dialog).toContainText("restore it from the trash for 7 days");
  await ui.submit("Delete", { "Also delete": true });
  await expect(ui.row("oops")).toBeHidden();
  await ui.button("Undo").click();
  await expect(ui.row("oops")).toContainText("Stopped");

  await api.call("vm_delete", { vm: id, volumes: 1 });
  await api.call("network_delete", { network: "oops-lan" });
  await page.goto("/trash?q=oops");
  await expect(ui.row("oops")).toContainText("oops-root");
  await ui.expectAccessible();
  await ui.choose("oops", "Restore");
  await ui.fill({ Name: "oops-again", "Remove the adapters": true });
  await ui.button("Restore", ui.dialog).click();
  await expect(ui.dialog).toContainText("Restored with changes");
  await ui.button("Close").click();
  expect(await api.vm("oops-again")).toMatchObject({ id, nics: [] });

  await api.call("vm_delete", { vm: id, volumes: 1 });
  await ui.choose("oops-again", "Purge");
  await expect(ui.dialog).toContainText("VM oops-again, with oops-root");
  await ui.submit("Purge", { "Type “oops-again” to confirm": "oops-again" });
  await expect(ui.row("oops-again")).toBeHidden();
});
