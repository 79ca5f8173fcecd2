import { expect, test } from "../support/fixtures";

// The pool changes what forms propose, so this test has its own cluster.
test.use({ clusterFlags: "--hosts=2" });

test("a datastore needs consent, grows, and is detached and attached", async ({
  page,
  ui,
  api,
}) => {
  const startPool = async (name: string) => {
    await ui.button("Add pool").click();
    await ui.fill({
      Name: name,
      "Shared LUN": true,
      Transport: "NVMe/TCP",
      Portals: "a.invalid, b.invalid",
      "Subsystem NQN": "nqn.2026-01.com.example:vms",
    });
    await ui.button("Scan for LUNs").click();
  };
  await page.goto("/pools");
  await startPool("san");
  await ui.fill({ "naa.5103": true });
  await expect(ui.dialog.getByRole("group", { name: "Confirm each LUN" })).toContainText("VMFS");
  await expect(ui.button("Add", ui.dialog)).toBeDisabled();
  await ui.expectAccessible();
  await ui.submit("Add", { "Erase naa.5103": true });
  await expect(ui.row("san")).toContainText("Ready");
  await api.call("volume_create", { body: { name: "kept", size: 1, pool: "san" } });

  await ui.link("san").click();
  await expect(ui.card("Fencing")).toContainText("dev-2Admitted");
  await expect(ui.card("Paths")).toContainText("b.invalid");
  await ui.button("Add LUNs").click();
  await ui.button("Scan for LUNs").click();
  await expect(ui.dialog.getByLabel(/^naa.5103/)).toBeDisabled();
  await ui.submit("Add", { "naa.5101": true });
  await expect(ui.row("naa.5101")).toContainText("In use");
  await ui.expectAccessible();

  await expect
    .poll(async () => (await api.call("volume_get", { volume: "kept" })).phase)
    .toBe("ready");
  await ui.choose("san", "Detach");
  await ui.submit("Detach", { "Type “san” to confirm": "san" });
  await expect.poll(async () => (await api.call("pool_list")).items).toEqual([]);
  await startPool("again");
  await ui.submit("Add", { "Attach an existing": true, "naa.5103": true, "naa.5101": true });
  await expect(ui.row("again")).toContainText("Ready");
  await ui.link("again").click();
  await expect(ui.card("Volumes")).toContainText("kept");
});
