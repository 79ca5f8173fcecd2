// Everyday work with many VMs: finding, sorting, exporting and acting in bulk.

import type { Api } from "../support/api";
import { exportCsv } from "../support/csv";
import { expect, test } from "../support/fixtures";

/** Waits until the VM's host has a sample and the addresses that the guest reports. */
async function measured(api: Api, id: string) {
  const usage = async () => (await api.call("vm_usage_list", { filter: `vm:${id}` })).items[0];
  await expect.poll(async () => (await usage())?.cpu_percent, { timeout: 60_000 }).toBeDefined();
  const { addresses: [ipv4 = "", ipv6 = ""] = [], guest_macs: [mac = ""] = [] } =
    (await usage()) ?? {};
  return { ipv4, ipv6, mac };
}

test("a VM is found by IP or MAC address, and its network lists both", async ({
  page,
  ui,
  api,
}) => {
  await api.createNetwork("lookup", "10.81.0.0/24");
  await api.createVm("bystander");
  // Another host than the dashboard's knows the guest's addresses.
  const vm = await api.runVm("wanted", { host: "dev-2", nics: [{ network: "lookup" }] });
  const mac = vm.nics[0]?.mac ?? "";
  const guest = await measured(api, vm.id);
  const spellings = [
    mac.replaceAll(":", "-").toUpperCase(),
    mac.replace(/(..):(..):?/g, "$1$2.").slice(0, -1),
    guest.mac.replaceAll(":", ""),
    `${guest.ipv4}/16`,
    guest.ipv6.replace("::", ":0:0:0:0:0:").toUpperCase(),
  ];

  await page.goto("/vms");
  for (const spelling of spellings) {
    await page.getByRole("searchbox").fill("bystander");
    await expect(ui.row("wanted")).toBeHidden();
    await page.getByRole("searchbox").fill(spelling);
    await expect(ui.row("wanted"), spelling).toContainText(guest.ipv4);
    await expect(ui.row("bystander")).toBeHidden();
  }
  await page.keyboard.press("Control+k");
  await page.getByRole("combobox", { name: "Command" }).fill(spellings[0] ?? "");
  await ui.dialog.getByRole("option", { name: "wanted" }).click();
  await expect(ui.heading("wanted")).toBeVisible();
  await expect(ui.card("Details")).toContainText(guest.ipv4);

  await page.goto("/networks/lookup");
  const row = ui.card("Connected VMs").getByRole("row", { name: "wanted" });
  await expect(row).toContainText(guest.ipv4);
  await expect(row).toContainText(mac);
});

test("the palette knows vSphere's words", async ({ page, ui }) => {
  await page.goto("/");
  await ui.loaded();
  await page.keyboard.press("Control+k");
  const pages = { datastore: /pools/i, DRS: "Balancing", vMotion: "Virtual machines" };
  for (const [word, name] of Object.entries(pages)) {
    await page.getByRole("combobox", { name: "Command" }).fill(word);
    await expect(ui.dialog.getByRole("option").first()).toContainText(name);
  }
});

test("the busiest VMs come first, and the chosen columns are exported", async ({
  page,
  ui,
  api,
}) => {
  await api.createVm("load-off", { notes: "=1+1", disks: [await api.createDisk("load-disk")] });
  const small = await api.runVm("load-a", { memory: 512, host: "dev-3" });
  const large = await api.runVm("load-b", { memory: 4096, host: "dev-1" });
  for (const { id } of [small, large]) await measured(api, id);
  await page.goto("/vms?q=load-");
  const names = page.getByRole("table").getByRole("link");
  await ui.button("Columns").click();
  await ui.submit("Close", { Memory$: true });
  await ui.button("Memory used").click();
  await expect(names).toHaveText(["load-b", "load-a", "load-off"]);
  await expect(ui.row("load-b")).toContainText(/\d%2 GiB4 GiB.*min/);
  await ui.button("Storage").click();
  await expect(names.first()).toHaveText("load-off");
  await ui.button("CPU").click();
  await expect(names.last()).toHaveText("load-off");

  await ui.button("Columns").click();
  await ui.fill({ Notes: true, Tags: false });
  await ui.expectAccessible();
  await page.reload();
  await expect(ui.row("load-off")).toContainText("=1+1");
  await expect(ui.row("load-a")).toContainText("%");
  const [header, ...rows] = await exportCsv(ui);
  expect(header).toMatch(/"CPU \(%\)","Memory used \(bytes\)".*"Uptime \(seconds\)","Notes"$/);
  expect(rows).toHaveLength(3);
  expect(rows[2]).toMatch(/^"load-off",.*,536870912,16777216,.*"'=1\+1"$/);
  // The simulated load varies, so compare the order with the values of the same moment.
  const cpu = rows.map((row) => Number(/"dev-\d",([\d.]*),/.exec(row)?.[1]));
  expect(cpu).toEqual(cpu.toSorted((a, b) => b - a));
});

test("a range of VMs is tagged, migrated, snapshotted and powered off", async ({
  page,
  ui,
  api,
}) => {
  const names = ["batch-1", "batch-2", "batch-3"];
  const host = "dev-1";
  const withDisk = async (name: string) => {
    await api.call("volume_create", { body: { name, size: 16, local: true, host } });
    return { host, disks: [{ volume: name }] };
  };
  await api.runVm("batch-1", { ...(await withDisk("batch-a")), tags: ["keep", "old"] });
  await api.runVm("batch-2", await withDisk("batch-b"));
  await api.createVm("batch-3", await withDisk("batch-c"));
  const outsider = await api.runVm("batch-4", { host });
  const selected = () => Promise.all(names.map((name) => api.vm(name)));

  await page.goto("/vms?q=batch-");
  await page.getByLabel("Select batch-1").click();
  await page.getByLabel("Select batch-3").click({ modifiers: ["Shift"] });
  const bar = page.getByRole("group", { name: "Bulk actions" });
  await expect(bar).toContainText("3 selected");

  await ui.choose("the selection", "Tag");
  await ui.submit("Save", { "Add tags": "env:prod", old: true });
  await expect
    .poll(async () => (await selected()).map(({ tags }) => tags?.toSorted()))
    .toEqual([["env:prod", "keep"], ["env:prod"], ["env:prod"]]);

  await ui.choose("the selection", "Migrate");
  await ui.submit("Migrate", { Destination: "dev-2" });
  await expect(ui.row("dev-2").filter({ hasNotText: "Migrating" })).toHaveCount(3, {
    timeout: 60_000,
  });

  await ui.choose("the selection", "Take snapshot");
  await ui.submit("Take snapshots", { Name: "pre-patch" });
  await expect
    .poll(async () => (await selected()).map(({ snapshots }) => snapshots?.[0]?.name))
    .toEqual(names.map(() => "pre-patch"));

  await ui.choose("the selection", "Power off");
  await expect(ui.dialog).toContainText("does not apply to 1 other selected VM");
  await ui.submit("Power off");
  await expect(ui.row("Stopped")).toHaveCount(3);
  const { phase, host: stayed, tags = [] } = await api.vm("batch-4");
  expect([phase, stayed, tags]).toEqual(["running", outsider.host, []]);
});

test("guests that take long to shut down do not hold up the others", async ({ page, ui, api }) => {
  const count = 20;
  for (let number = 0; number < count; number++) await api.runVm(`slow-${number}`, { memory: 64 });
  await page.goto("/vms?q=slow-");
  await page.getByLabel("Select all").click();
  // Simulated guests stop at once, so the browser is kept from learning that the tasks ended.
  let finish: () => void = () => undefined;
  const finished = new Promise<void>((resolve) => (finish = resolve));
  await page.route("**/api/v1/tasks/*", (route) => finished.then(() => route.continue()));
  await ui.choose("the selection", "Shut down");
  await ui.submit("Shut down");
  await expect(ui.row("Stopped")).toHaveCount(count);
  finish();
  await expect(ui.card("Notifications")).toContainText(`Shut down ${count} VMsCompleted`);
});

test("a laptop shows each VM's whole name, its tag and its menu", async ({ page, ui, api }) => {
  const name = "erp-database-01";
  await api.createVm(name, { tags: ["env:prod"] });
  // A second project adds a column.
  const project = await api.call("project_create", { body: { name: "second" } });
  await page.goto("/vms?q=erp-");
  await expect(ui.row(name)).toContainText("default");
  for (const width of [1440, 1360, 1280]) {
    await page.setViewportSize({ width, height: 800 });
    await page.reload();
    await expect(ui.row(name)).toContainText("default");
    await expect(ui.button(`Actions for ${name}`)).toBeInViewport({ ratio: 1 });
    const cell = page.getByRole("cell", { name, exact: true });
    expect(await cell.evaluate((it) => it.scrollWidth - it.clientWidth)).toBe(0);
    const tag = await ui.row(name).getByText("env:prod").boundingBox();
    const menu = await ui.row(name).getByRole("cell").last().boundingBox();
    expect(tag && menu && tag.x + tag.width <= menu.x, `${width} px`).toBe(true);
  }
  await api.call("project_delete", { project: project.id });
});

test("an impossible CPU sample is left out of the list and the chart", async ({
  page,
  ui,
  api,
}) => {
  const { id } = await api.runVm("spike");
  await measured(api, id);
  const impossible = 894_093_900;
  await page.route(/\/api\/v1\/.*(usage|history)/, async (route) => {
    const json = await (await route.fetch()).json();
    for (const usage of json.items ?? []) usage.cpu_percent = impossible;
    json.cpu_percent?.fill(42).fill(impossible, -1);
    await route.fulfill({ json });
  });
  await page.goto("/vms?q=spike");
  await expect(ui.row("spike")).toContainText("256 MiB");
  await expect(ui.row("spike")).not.toContainText("%");
  await page.goto("/vms/spike/charts");
  await expect(ui.card("CPU")).toContainText("42%");
  await page.unrouteAll({ behavior: "ignoreErrors" });
});
