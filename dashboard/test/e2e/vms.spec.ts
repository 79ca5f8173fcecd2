import { ova, ovfFiles } from "../support/files";
import { expect, test } from "../support/fixtures";

test("the list is live, keeps its view in the URL and acts in bulk", async ({ page, ui, api }) => {
  await api.createVm("list-2", { tags: ["blue"] });
  await api.createVm("unlisted");
  await page.goto("/vms");
  await page.getByRole("searchbox").fill("list-");
  await api.createVm("list-10");
  const names = page.getByRole("table").getByRole("link");
  await expect(names).toHaveText(["list-2", "list-10"]);
  await ui.button("Name").click();
  await page.reload();
  await expect(names).toHaveText(["list-10", "list-2"]);

  await page.getByLabel("Select all").check();
  await ui.expectAccessible();
  await ui.choose("the selection", "Start");
  await expect(ui.row("Running")).toHaveCount(2);
  expect((await api.vm("unlisted")).phase).toBe("stopped");

  await page.getByLabel("Filter by tag").selectOption("blue");
  await ui.choose("the selection", "Power off");
  await expect(ui.dialog.getByRole("listitem")).toHaveText(/^VM “list-2” would be/);
  await ui.submit("Power off");
  await ui.choose("the selection", "Delete");
  await ui.submit("Delete");
  await expect(page.getByText("No VMs match")).toBeVisible();
  expect((await api.vm("list-10")).phase).toBe("running");
});

test("deleting several VMs lists their snapshots", async ({ page, ui, api }) => {
  await api.createVm("doomed-1");
  await api.createVm("doomed-2", { disks: [await api.createDisk("doomed-root")] });
  await api.call("vm_snapshot_take", { vm: "doomed-2", body: { name: "golden" } });
  await page.goto("/vms?q=doomed-");
  await page.getByLabel("Select all").check();
  await ui.choose("the selection", "Delete");
  await expect(ui.dialog).toContainText("VM “doomed-1” would be moved to the trash.");
  await expect(ui.dialog).toContainText("VM “doomed-2” would be moved to the trash.");
  await ui.submit("Delete");
  await expect(page.getByText("No VMs match")).toBeVisible();
});

test("an unavailable action gives the API's reason, and notes stay text", async ({
  page,
  ui,
  api,
}) => {
  await api.runVm("busy");
  await page.goto("/vms/busy");
  await ui.button("Actions for busy").click();
  await expect(ui.menuItem("Delete")).toBeDisabled();
  await expect(ui.menuItem("Delete")).toContainText(/“busy” is running/);
  await ui.expectAccessible();
  await page.keyboard.press("Escape");
  await expect(ui.button("Actions for busy")).toBeFocused();

  const markup = "<b>bold</b><img src=x>";
  await ui.editSettings();
  await ui.submit("Save", {
    Name: "busy (büro)",
    Notes: markup,
    "Restart priority": "High",
    "Anti-affinity group": "pair",
  });
  await expect(ui.card("Details")).toContainText(markup);
  expect(await api.vm("busy (büro)")).toMatchObject({
    restart_priority: "high",
    affinity: { apart: "pair" },
  });

  await ui.link("Events").click();
  await expect(ui.card("Tasks").getByRole("row", { name: "Start VM" })).toContainText("Succeeded");
  await expect(ui.row("Update VM")).toHaveCount(1);
});

test("hardware is edited, and deleting names the volumes that are lost", async ({
  page,
  ui,
  api,
}) => {
  await api.createVm("edited");
  await api.createNetwork("edited-net", "10.1.0.0/24");
  await page.goto("/vms/edited/hardware");
  await ui.button("Add drive").click();
  await expect(ui.card("CD-ROM drives")).toContainText("Empty");
  await ui.editSettings();
  await ui.submit("Save", {
    vCPUs: "2",
    "Memory (GiB)": "1.5",
    "vCPU hot-add limit": "4",
    "First boot device": "CD-ROM drive 0",
  });
  await ui.button("Start").click();
  await expect(page.getByText("Running", { exact: true })).toBeVisible();
  await ui.editSettings();
  await ui.button("Add disk").click();
  await ui.button("Add adapter").click();
  await ui.submit("Save", { vCPUs: "3", "Size (GiB)": "0.125", Network: "edited-net" });
  await expect(ui.card("CPU and memory")).toContainText("vCPUs3");
  await expect(ui.row("edited-disk0")).toBeVisible();
  await expect(ui.row("edited-net")).toBeVisible();
  expect(await api.vm("edited")).toMatchObject({
    vcpus: 3,
    memory: 1536,
    boot: { firmware: { order: [{ cdrom: 0 }] } },
  });
  await ui.expectAccessible();

  await ui.button("Shut down").click();
  await ui.submit("Shut down");
  await ui.choose("edited", "Delete");
  await ui.fill({ "Also delete": true, "Delete permanently": true });
  await expect(ui.dialog).toContainText(
    "Volume “edited-disk0” (128 MiB) would be deleted permanently.",
  );
  await expect(ui.button("Delete", ui.dialog)).toBeDisabled();
  await ui.submit("Delete", { "Type “edited” to confirm": "edited" });
  await expect
    .poll(() => api.call("volume_list", { search: "edited" }))
    .toMatchObject({ items: [] });
});

test("snapshots form a tree that can be reverted and cloned", async ({ page, ui, api }) => {
  await api.createVm("tree", { disks: [await api.createDisk("tree-disk")] });
  await page.goto("/vms/tree/snapshots");
  const snapshot = (name: string) => page.getByRole("listitem", { name });
  for (const name of ["base", "patched"]) {
    await ui.button("Take snapshot").click();
    await ui.submit("Take snapshot", { Name: name });
    await expect(snapshot(name)).toContainText("You are here");
  }
  await expect(snapshot("base")).toContainText("patched");
  await ui.expectAccessible();
  await ui.choose("base", "Revert");
  await expect(ui.dialog).toContainText("since snapshot patched");
  await expect(ui.dialog.getByLabel("Restore hardware")).toBeChecked();
  await ui.submit("Revert");
  await expect(snapshot("patched")).not.toContainText("You are here");
  await expect(snapshot("patched")).toContainText("Undo point");
  await expect(ui.button("Undo")).toBeVisible();
  await ui.choose("patched", "Delete");
  await ui.submit("Delete");
  await expect(snapshot("patched")).toBeHidden();
  await ui.button("Clone").first().click();
  await ui.submit("Clone");
  await expect(ui.heading("tree-clone")).toBeVisible();
});

test("a rejected wizard keeps its answers and leaves no volume", async ({ page, ui, api }) => {
  await page.goto("/create-vm");
  await ui.step("General", { Name: "taken" });
  await api.createVm("taken");
  await ui.step("Boot source", { "No media": true });
  await ui.step("Compute", { vCPUs: "5" });
  await ui.step("Disk and network", { "Disk size (GiB)": "0.125" });
  await ui.step("Review", {}, "Create VM");
  await expect(page.getByRole("alert")).toContainText("already exists");
  await expect(ui.card("Review")).toContainText("5 vCPUs");
  expect((await api.call("volume_list", { search: "taken" })).items).toEqual([]);
});

test("an OVA is uploaded and imported with its network mapped", async ({ page, ui, api }) => {
  const network = (await api.createNetwork("imported", "10.2.0.0/24")).object.id;
  await page.goto("/vms");
  await ui.button("Import OVA").click();
  await ui.chooseFile("mail.ova", ova());
  await ui.submit("Import", { "Network for “VM Network”": "imported" });
  await expect(ui.heading("Mail server")).toBeVisible();
  expect(await api.vm("Mail server")).toMatchObject({
    vcpus: 2,
    memory: 3072,
    disks: [{}],
    nics: [{ network }],
  });
});

test("an OVF export is imported with a configuration and a property", async ({ page, ui, api }) => {
  await api.createNetwork("relayed", "10.12.0.0/24");
  await page.goto("/vms");
  await ui.button("Import OVA").click();
  await ui.dialog.getByLabel("or browse").setInputFiles(ovfFiles());
  await ui.fill({ Configuration: "large", "Network for “VM Network”": "relayed" });
  await ui.dialog.getByLabel("Mail domain").fill("example.com");
  await expect(ui.dialog).toContainText("has no manifest");
  await ui.expectAccessible();
  await ui.submit("Import");
  await expect(ui.heading("Relay")).toBeVisible();
  expect(await api.vm("Relay")).toMatchObject({ vcpus: 4, has_ovf_environment: true });
});

test("a slow migration shows its progress and can be canceled", async ({ page, ui, api }) => {
  const { host } = await api.runVm("slow");
  await page.goto("/vms/slow");
  await ui.button("Migrate").click();
  await ui.fill({ "Bandwidth limit (MiB/s)": "1" });
  await ui.button("Migrate", ui.dialog).click();
  await expect(ui.dialog).toContainText(/Copying memory.*Remaining/);
  await ui.button("Cancel migration").click();
  await expect(ui.dialog.getByRole("status")).toContainText(/cancel/i);
  expect(await api.vm("slow")).toMatchObject({ host, phase: "running" });
});
