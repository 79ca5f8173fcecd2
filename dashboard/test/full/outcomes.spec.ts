// "Completed" appears only if the result holds.

import { rm } from "node:fs/promises";
import { join } from "node:path";
import { expect, test } from "../support/fixtures";

test.use({ clusterFlags: "--hosts=3 --vms=0" });

const PASSPHRASE = "correct horse";
const TOO_MUCH = 96 * 1024;

test("a restart is refused if the host lacks the new memory", async ({ page, ui, api }) => {
  const { id: vm } = await api.runVm("greedy");
  await page.goto("/vms/greedy");
  await ui.editSettings();
  await ui.fill({ "Memory (GiB)": "96" });
  await ui.button("Save and restart").click();
  await expect(ui.dialog.getByRole("alert")).toContainText("left for guests");
  expect((await api.vm(vm)).pending).toBeFalsy();
  await ui.button("Cancel").click();

  await api.call("vm_pending_update", { vm, body: { memory: TOO_MUCH } });
  await ui.button("Reboot", ui.card("Pending until the next start")).click();
  await ui.button("Reboot", ui.dialog).click();
  await expect(ui.dialog.getByRole("alert")).toContainText("left for guests");
});

test("a reboot that leaves changes pending is a failure", async ({ page, ui, api }) => {
  const { id: vm } = await api.runVm("overtaken");
  await api.call("vm_pending_update", { vm, body: { vcpus: 2 } });
  await page.route("**/reboot", async (route) => {
    await api.call("vm_pending_update", { vm, body: { memory: TOO_MUCH } });
    await route.fallback();
  });
  await page.goto("/vms/overtaken");
  await ui.button("Reboot", ui.card("Pending until the next start")).click();
  await ui.submit("Reboot");
  await expect(ui.card("Notifications")).toContainText(/restarted without these changes: Memory/);
});

test("a rollback that its host abandons has failed", async ({ page, ui, api }) => {
  // Simulated guests always shut down, and this host has no previous version.
  const boot = await api.call("host_boot_get", { host: "dev-3" });
  const json = { ...boot, previous: "0.1.0", rollback_blocker: undefined };
  await page.route("**/hosts/*/boot*", (route) => route.fulfill({ json }));
  await page.route("**/hosts/*/rollback*", (route) => route.fulfill({ json: {} }));
  const codes = ["stopping_guests", "power_abandoned"];
  await page.route("**/hosts/*/health*", (route) =>
    route.fulfill({ json: { conditions: [{ code: codes.shift(), cause: "`db` still runs" }] } }),
  );
  await page.goto("/hosts/dev-3/system");
  await ui.button("Roll back").click();
  await ui.submit("Roll back");
  await expect(ui.card("Notifications")).toContainText("Roll back dev-3 failed“db” still runs.");
});

test("Turn on HA also migrates a running VM", async ({ page, ui, api }) => {
  await api.runVm("local", { disks: [await api.createDisk("local-root")] });
  const kind = { nfs: { server: "nas.invalid", export: "/vms" } };
  await api.call("pool_create", { body: { name: "nas", kind } });
  await page.goto("/vms?risk=no_ha&q=local");
  await expect(ui.row("local")).toBeVisible();
  await ui.button("Turn on HA").click();
  await ui.submit("Turn on", { "Move local disks to": "nas" });
  await expect(ui.card("Notifications")).toContainText("Completed");
  expect((await api.vm("local")).unprotected).toBeFalsy();
});

test("Add target keeps its input, and reports an empty existing repository", async ({
  page,
  ui,
  api,
}) => {
  const location = { nfs: { server: "127.0.0.1", export: "/srv/old" } };
  await api.call("backup_target_create", {
    body: { name: "old", location, passphrase: PASSPHRASE },
  });
  await api.call("backup_target_delete", { target: "old" });
  await page.goto("/backups/targets");
  await ui.button("Add target").click();
  await ui.fill({
    Name: "found",
    Server: "127.0.0.1",
    Export: "/srv/old",
    Existing: true,
    Passphrase: "wrong horse",
  });
  await ui.button("Add", ui.dialog).click();
  await expect(ui.dialog.getByLabel("Passphrase")).toHaveAccessibleDescription(/^Wrong passphrase/);
  await ui.submit("Add", { Export: "/srv/odl", Passphrase: PASSPHRASE });
  await expect(ui.card("Notifications")).toContainText("it has no VM backups");
  await api.call("backup_target_delete", { target: "found" });
});

test("a broken target and its schedule show the failed backups", async ({
  page,
  ui,
  api,
  cluster,
}) => {
  const name = "broken";
  await api.createVm("unlucky", { disks: [await api.createDisk("unlucky-root")] });
  const location = { nfs: { server: "127.0.0.1", export: "/srv/broken" } };
  await api.call("backup_target_create", { body: { name, location, passphrase: PASSPHRASE } });
  const timing = { interval: { minutes: 10080 } };
  await api.call("backup_schedule_create", {
    body: { name: "weekly", target: name, vms: ["unlucky"], timing },
  });
  await rm(join(cluster.dir, "exports/backups/srv/broken"), { recursive: true });
  await api.call("backup_schedule_run", { schedule: "weekly" });
  await page.goto("/backups/schedules");
  await expect.soft(ui.row("weekly")).toContainText("1 backup failed");
  await ui.link("Targets").click();
  await expect(ui.row(name)).toContainText("Last backup failed");
});
