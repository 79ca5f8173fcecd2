import { expect, test } from "../support/fixtures";

// No other file has these flags, so no other file needs the hosts that these tests power off.
test.use({ clusterFlags: "--hosts=3 --vms=0" });
test.describe.configure({ mode: "serial" });

test.beforeAll(async ({ api }) => {
  const plan = await api.call("pool_plan", { body: { all_blank_disks: true } });
  const disks = plan.disks.map(({ host, disk }) => ({ host, disk }));
  await api.call("pool_create", { body: { name: "fast", kind: { replicated: { disks } } } });
});

test("a refused reboot waits until it is safe, unless its dialog is closed", async ({
  page,
  ui,
  api,
}) => {
  const maintain = (on: boolean) =>
    api.call("host_maintenance_set", { host: "dev-2", body: { on } });
  const reboots: number[] = [];
  page.on("response", (it) => it.url().includes("/power") && reboots.push(it.status()));
  async function rebootWhenSafe() {
    await ui.choose("dev-3", "Reboot");
    await ui.button("Reboot", ui.dialog).click();
    await expect(ui.dialog.getByRole("alert")).toContainText("dev-2");
    await ui.button("Wait and retry").click();
  }

  await maintain(true);
  await page.clock.install();
  await page.goto("/hosts");
  await rebootWhenSafe();
  await ui.submit("Close");
  await page.clock.runFor(15_000);

  await rebootWhenSafe();
  await ui.expectAccessible();
  await expect.poll(() => reboots).toEqual([409, 409, 409]);
  await maintain(false);
  await expect(ui.dialog).toBeHidden({ timeout: 60_000 });
  expect(reboots.filter((status) => status !== 409)).toEqual([202]);
  await expect(ui.card("Notifications")).toContainText("Reboot dev-3The host");
});

test("a degraded pool shows its offline disks, and maintenance can be forced", async ({
  page,
  ui,
  api,
}) => {
  await expect(() =>
    api.call("host_power", { host: "dev-3", body: { action: "power_off" } }),
  ).toPass({ timeout: 60_000 });
  await page.goto("/pools/fast");
  await expect(ui.card("Health")).toContainText(/Degraded.*tolerated nowNone/, { timeout: 60_000 });
  await expect(ui.row("dev-3")).toContainText("0 of 2 disks online");
  await expect(page.getByText("Restore the missing host")).toBeVisible();
  await ui.expectAccessible();

  await page.goto("/hosts/dev-2");
  await ui.button("Enter maintenance").click();
  await expect(ui.dialog).toContainText("The pool fast is missing copies");
  await ui.button("Enter maintenance", ui.dialog).click();
  await ui.button("Wait and retry").click();
  await expect(ui.dialog).toContainText("Waiting until no copies are missing");
  await ui.button("Force…").click();
  await expect(ui.dialog).toContainText("stop responding");
  await expect(ui.button("Force")).toBeDisabled();
  await ui.submit("Force", { "Type “dev-2” to confirm": "dev-2" });
  await expect(ui.button("Exit maintenance")).toBeVisible();
});

test("the removal of a disk is canceled", async ({ page, ui, api }) => {
  const { replication } = await api.call("pool_get", { pool: "fast" });
  const name = `${replication?.disks.find((it) => it.host_name === "dev-3")?.disk} on dev-3`;
  await page.goto("/pools/fast");
  await ui.choose(name, "Remove");
  await ui.submit("Remove");
  await expect(ui.row("Removing")).toHaveCount(1);
  await ui.choose(name, "Cancel removal");
  await expect(ui.row("Offline")).toHaveCount(2);
});
