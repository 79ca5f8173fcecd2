// A colleague saves an object while its edit form is open.

import { expect, test } from "../support/fixtures";

test("a role keeps both users' changes to its actions", async ({ page, ui, api }) => {
  const name = "contested";
  await api.call("role_create", { body: { name, actions: ["view", "vm_delete"] } });
  await page.goto("/access/roles");
  await ui.choose(name, "Edit");
  await api.call("role_update", { role: name, body: { name, actions: ["view"] } });
  await ui.submit("Save", { "VM console": true });
  const { actions } = await api.call("role_get", { role: name });
  expect(actions.toSorted()).toEqual(["view", "vm_console"]);
  await api.call("role_delete", { role: name });
});

test("a quota that both users change is replaced only after a warning", async ({
  page,
  ui,
  api,
}) => {
  const { id: project, name } = await api.call("project_create", { body: { name: "contested" } });
  await page.goto("/projects");
  await ui.choose(name, "Edit");
  await api.call("project_update", {
    project,
    body: { name, quota: { vcpus: 8, memory_mib: 2048 } },
  });
  await ui.fill({ vCPUs: "4" });
  await ui.button("Save", ui.dialog).click();
  await expect(ui.dialog.getByRole("alert")).toContainText("someone else has also changed: Quota");
  await ui.submit("Save");
  expect((await api.call("project_get", { project })).quota).toMatchObject({
    vcpus: 4,
    memory_mib: 2048,
  });
  await api.call("project_delete", { project });
});

test("a new time keeps a backup schedule's new retention", async ({ page, ui, api }) => {
  const name = "contested";
  const location = { nfs: { server: "127.0.0.1", export: "/srv/contested" } };
  await api.call("backup_target_create", { body: { name, location, passphrase: "correct horse" } });
  const body = { name, target: name, tags: ["none"], timing: { daily: { hour: 2, minute: 0 } } };
  await api.call("backup_schedule_create", { body });
  await page.goto("/backups/schedules");
  await ui.choose(name, "Edit");
  const retention = { keep_daily: 30, keep_monthly: 24 };
  await api.call("backup_schedule_update", { schedule: name, body: { ...body, retention } });
  await ui.submit("Save", { Time: "04:00" });
  const { spec } = await api.call("backup_schedule_get", { schedule: name });
  expect(spec).toMatchObject({ retention, timing: { daily: { hour: 4 } } });
  await api.call("backup_schedule_delete", { schedule: name });
  await api.call("backup_target_delete", { target: name });
});
