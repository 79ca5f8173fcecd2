import { expect, test } from "../support/fixtures";

const PASSPHRASE = "correct horse";

test("a VM is backed up, and restored as a new VM and in place", async ({ page, ui, api }) => {
  const disks = [await api.createDisk("ledger-root")];
  await api.createVm("ledger", { disks });
  await page.goto("/backups/targets");
  await ui.button("Add target").click();
  await ui.submit("Add", {
    Name: "vault",
    Server: "127.0.0.1",
    Export: "/srv/backups",
    Passphrase: PASSPHRASE,
    "Confirm passphrase": PASSPHRASE,
  });
  await expect(ui.row("vault")).toContainText("Ready");

  await ui.link("Schedules").click();
  await ui.button("Create schedule").click();
  await ui.fill({ Name: "nightly", Tags: "books", Time: "03:30" });
  await ui.fill({ "Time zone": "Fixed UTC offset", "UTC offset (hours)": "-5" });
  await ui.expectAccessible();
  await ui.submit("Create", { Sun: false });
  await expect(ui.row("nightly")).toContainText("Fri, Sat at 03:30 UTC-05:00");

  await page.goto("/vms/ledger/backups");
  await ui.button("Back up now").click();
  await ui.submit("Back up", { Notes: "audited" });
  await expect(ui.row("audited")).toContainText("Ready");
  const name = (await api.call("vm_backup_list")).items[0]?.name ?? "";
  await ui.choose(name, "Verify");
  await expect(ui.row("audited")).toContainText(/Ready.*just now/);

  await api.call("vm_update", { vm: "ledger", body: { vcpus: 2 } });
  await ui.choose(name, "Restore");
  await expect(ui.dialog).toContainText("The VM must be stopped.");
  await ui.submit("Restore", { "In place": true, "Type “ledger” to confirm": "ledger" });
  await expect.poll(async () => (await api.vm("ledger")).vcpus).toBe(1);

  await page.goto("/backups");
  await expect(ui.row("audited")).toContainText("Ready");
  await ui.choose(name, "Restore");
  await ui.submit("Restore", { Name: "ledger-copy" });
  await expect.poll(async () => (await api.vm("ledger-copy")).disks.length).toBe(1);
  await expect(ui.row("audited")).toContainText("Ready");
  await ui.choose(name, "Delete");
  await ui.submit("Delete");
  await expect(page.getByText("No restore points yet")).toBeVisible();
  for (const vm of ["ledger", "ledger-copy"]) await api.call("vm_delete", { vm });
});
