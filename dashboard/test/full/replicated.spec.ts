import type { Api } from "../support/api";
import { expect, test } from "../support/fixtures";

// The tests share one pool.
test.describe.configure({ mode: "serial" });
test.use({ clusterFlags: "--hosts=4" });

const REPLICATED = "Replicated \\(hosts' own disks\\)";

async function poolDisks(api: Api, host: string) {
  const { replication } = await api.call("pool_get", { pool: "fast" });
  return replication?.disks.filter(({ host_name }) => host_name === host).map(({ disk }) => disk);
}

/** A host's two blank disks and its disk with data. */
async function hostDisks(api: Api, host: string) {
  const { items } = await api.call("host_disk_list", { host });
  const find = (id: string) => {
    const item = items.find((it) => it.id?.endsWith(id));
    return { id: String(item?.id), name: String(item?.disk.name) };
  };
  return { first: find("sim-1"), second: find("sim-2"), used: find("sim-3") };
}

test("a pool is planned, refused on two hosts, and created with consent", async ({
  page,
  ui,
  api,
}) => {
  const { first, second, used } = await hostDisks(api, "dev-1");
  const on = (host: string) => ui.dialog.getByRole("group", { name: host, exact: true });
  await page.goto("/pools");
  await ui.button("Add pool").click();
  await ui.fill({ Name: "fast", [REPLICATED]: true });
  await expect(ui.card("Plan")).toContainText(/Adds 8 disks.*Usable space.*TiB.*tolerated1 host/);
  await expect(ui.dialog.getByRole("row", { name: "dev-2" })).toContainText("2 TiB12 GiB");
  await expect(ui.dialog.getByText(/usable on 4 hosts · 48 GiB of memory/)).toBeInViewport();
  await expect(on("dev-1").getByLabel(used.name)).not.toBeChecked();

  for (const host of ["dev-3", "dev-4"])
    await ui.fill({ [first.name]: false, [second.name]: false }, on(host));
  await expect(ui.dialog.getByRole("alert")).toContainText(/three|3/);
  await expect(ui.button("Add", ui.dialog)).toBeDisabled();

  await ui.fill({ [used.name]: true }, on("dev-3"));
  await expect(ui.card("Plan")).toContainText("Adds 5 disks");
  await expect(ui.button("Add", ui.dialog)).toHaveAttribute(
    "aria-description",
    `Confirm that ${used.name} on dev-3 may be erased.`,
  );
  await ui.expectAccessible();
  await ui.submit("Add", { [`Erase ${used.name} on dev-3`]: true });
  await expect(ui.row("fast")).toContainText(/Healthy.*Replicated/);
  expect(await poolDisks(api, "dev-3")).toEqual([used.id]);
  expect(await poolDisks(api, "dev-4")).toEqual([]);

  await ui.button("Add pool").click();
  await expect(page.getByRole("radio", { name: /Add disks to fast/ })).toBeDisabled();
});

test("disks are replaced, added and removed", async ({ page, ui, api }) => {
  const { first, second, used } = await hostDisks(api, "dev-3");
  await page.goto("/pools/fast");
  await expect(ui.card("Health")).toContainText(/Healthy.*tolerated now1 host/);
  await expect(ui.card("Space")).toContainText("TiB");
  await expect(ui.row("dev-1")).toContainText("2 of 2 disks online");
  await ui.expectAccessible();

  await ui.choose("the disks of dev-3", "Remove all disks");
  await ui.button("Remove", ui.dialog).click();
  await expect(ui.dialog.getByRole("alert")).toContainText(/three|3/);
  await ui.submit("Cancel");

  await ui.choose(`${used.id} on dev-3`, "Replace");
  await expect(ui.dialog.getByRole("checkbox", { checked: true })).toHaveCount(1);
  await ui.submit("Replace");
  await expect.poll(() => poolDisks(api, "dev-3")).toEqual([first.id]);

  await ui.button("Add disks").click();
  await expect(ui.card("Plan")).toContainText("dev-4");
  await ui.submit("Add");
  await expect(ui.row("dev-4")).toContainText("2 of 2 disks online");

  await ui.choose(`${second.id} on dev-3`, "Remove");
  await ui.submit("Remove");
  await expect.poll(() => poolDisks(api, "dev-3")).not.toContain(second.id);
  await ui.choose("the disks of dev-4", "Remove all disks");
  await ui.submit("Remove");
  await expect(ui.row("dev-4")).toBeHidden();
});

test("the rebuild delay is changed", async ({ page, ui }) => {
  await page.goto("/pools/fast");
  await ui.choose("fast", "Edit");
  await ui.submit("Save", { "Rebuild delay (seconds)": "90" });
  await expect(ui.card("Details")).toContainText(/1 min 30 s.*10% of each disk/);
});

test("recovery shows its refusal, and deletion warns that the disks are erased", async ({
  page,
  ui,
  api,
}) => {
  await page.goto("/pools");
  await ui.button("Recover pool").click();
  await ui.fill({ "Continue if disks are missing": true });
  await expect(ui.dialog).toContainText("You can lose the newest data");
  await ui.expectAccessible();
  // Simulated disks carry no label that a recovery could find.
  await ui.button("Recover", ui.dialog).click();
  await expect(ui.dialog.getByRole("alert")).toContainText("No reachable host has a disk");
  await ui.submit("Cancel");

  await ui.choose("fast", "Delete");
  await expect(ui.dialog).toContainText(/disks are erased.*Everything on \S+ on dev-1/);
  await ui.submit("Delete", { "Type “fast” to confirm": "fast" });
  await expect(ui.row("fast")).toBeHidden();
  expect((await api.call("pool_list")).items).toEqual([]);
});

test("an interface is marked for replicated storage", async ({ page, ui, api }) => {
  await page.goto("/hosts/dev-2/network");
  await ui.button("Edit networking").click();
  await ui.fill({ "Uplink or NIC": "eth0" });
  await ui.button("Add interface").click();
  await ui.fill(
    {
      Name: "san",
      "Uplink or NIC": "eth1",
      Addresses: "198.51.100.7/24",
      "Use for replicated storage": true,
    },
    ui.dialog.getByRole("group").last(),
  );
  await ui.submit("Apply");
  await expect(ui.row("san")).toContainText("DisabledEnabled");
  const { settings } = await api.call("host_network_get", { host: "dev-2" });
  expect(settings.interfaces).toMatchObject([{ name: "san", storage: true }]);
});

test("an external Ceph pool keeps its data pool and namespace when edited", async ({
  page,
  ui,
}) => {
  await page.goto("/pools");
  await ui.button("Add pool").click();
  await ui.submit("Add", {
    Name: "site",
    "Ceph RBD": true,
    Monitors: "127.0.0.1",
    "Ceph pool": "vms",
    User: "lqx",
    Key: `AQ${"A".repeat(36)}==`,
    "Data pool": "vms-data",
    Namespace: "lab",
    "Encrypt traffic": true,
  });
  await ui.link("site").click();
  await expect(ui.card("Details")).toContainText("vms-dataNamespacelabTraffic encryptionEnabled");
  await ui.choose("site", "Edit");
  await ui.submit("Save", { "Encrypt traffic": false });
  await expect(ui.card("Details")).toContainText("vms-dataNamespacelabTraffic encryptionDisabled");
});
