import { request } from "@playwright/test";
import { Api } from "../support/api";
import { type Cluster, withCluster } from "../support/cluster";
import { browserTest, expect as baseExpect } from "../support/fixtures";
import type { Ui } from "../support/ui";

const expect = baseExpect.configure({ timeout: 90_000 });

interface Site extends Cluster {
  url: string;
  api: Api;
}

const withSite = (use: (site: Site) => Promise<void>) =>
  withCluster(["--hosts", "1"], async (cluster) => {
    const { user, password } = cluster;
    const [url = ""] = cluster.urls;
    const api = new Api(
      await request.newContext({
        baseURL: url,
        ignoreHTTPSErrors: true,
        extraHTTPHeaders: { Origin: url },
      }),
    );
    await api.call("session_cookie_create", { body: { name: user, password } });
    await use({ ...cluster, url, api });
    await api.context.dispose();
  });

const test = browserTest.extend<{ main: Site; dr: Site }>({
  main: ({}, use) => withSite(use),
  dr: ({}, use) => withSite(use),
});

// The agent of a simulated guest never answers a recovery run.
const NO_AGENT = { "Boot timeout (seconds)": "0" };

/** Cookies ignore the port, so the browser holds the session of only one site at a time. */
async function visit({ page }: Ui, { url, api }: Site, path = "/site-recovery") {
  await page.goto("about:blank");
  await page.context().addCookies((await api.context.storageState()).cookies);
  await page.goto(new URL(path, url).href);
}

/** Expects the page to offer exactly this as its next step, and begins it. */
async function nextStep(ui: Ui, label: string) {
  const primary = ui.page.getByRole("main").locator("[data-variant=primary]");
  await expect(primary).toHaveText([label]);
  await primary.click();
}

/** Pairs the sites, replicates two VMs to `dr`, and maps their network. */
test.beforeEach(async ({ main, dr, page, ui }) => {
  test.setTimeout(600_000);
  async function beginPairing(site: Site, own: string, other: string) {
    await visit(ui, site);
    await nextStep(ui, "Pair site");
    await expect(ui.dialog.getByRole("textbox")).toHaveCount(3);
    await ui.dialog.getByText("Addresses, storage and limits").click();
    await ui.fill({
      "Name of this site": own,
      "Name of the other site": other,
      "Addresses of this cluster": new URL(site.url).host,
    });
  }
  await main.api.createNetwork("lan", "10.81.0.0/24");
  await dr.api.createNetwork("dr-lan", "10.82.0.0/24");
  for (const name of ["db", "web"]) {
    const disks = [await main.api.createDisk(`${name}-root`)];
    await main.api.runVm(name, { disks, nics: [{ network: "lan" }] });
  }

  await beginPairing(dr, "dr", "main");
  await ui.expectAccessible();
  await ui.button("Create pairing code").click();
  const code = await ui.dialog.getByLabel("Pairing code", { exact: true }).innerText();
  await beginPairing(main, "main", "dr");
  await ui.submit("Pair", { "Code from the other site": code });
  await expect(ui.card("main (this site) and dr")).toContainText("Connected");
  await expect(page).toHaveTitle("Site recovery · main · limiquantix");

  await nextStep(ui, "Replicate VMs");
  await ui.expectAccessible();
  await ui.submit("Save", { web: true, "Recovery point objective (minutes)": "30" });
  await expect(ui.card("Site dr")).toContainText("web (RPO 30 min, 24 points)");
  await visit(ui, main, "/vms/db");
  await expect(ui.card("Availability")).toBeVisible();
  await ui.choose("db", "Replicate to dr");
  await ui.submit("Save");

  // Both sites report the missing network, and neither blames the replication.
  await visit(ui, main);
  await expect(
    page.getByRole("status").filter({ hasText: /replicated with a problem at dr/ }),
  ).toContainText(/failover would fail/);
  await visit(ui, dr);
  await expect(page.getByText(/replicated with a problem here/)).toBeVisible();
  await expectReplicas(ui, /mainStandbyNeeds attention/);

  await visit(ui, dr, "/site-recovery/plans/main");
  await expect(page.getByText(/cannot recover (db, web|web, db)/)).toBeVisible();
  await expect(page.getByRole("main")).not.toContainText("lqx");
  await nextStep(ui, "Edit mappings");
  await expect(ui.dialog).toBeVisible();
  await ui.expectAccessible();
  await ui.submit("Save", { "Network for lan": "dr-lan" });
  await expect(ui.card("Plan main")).toContainText("lan → dr-lan");
  await expectReplicas(ui, /mainStandbyReady/);
});

async function expectReplicas({ page }: Ui, text: RegExp) {
  const rows = page.getByRole("table", { name: "Replicas" }).getByRole("row");
  await expect(rows.filter({ hasText: text })).toHaveCount(2);
}

test("the page leads through a disaster and back, twice", async ({ main, dr, page, ui }) => {
  const { id: lan } = await main.api.call("network_get", { network: "lan" });
  const { id: drLan } = await dr.api.call("network_get", { network: "dr-lan" });
  let notes = "";
  for (const round of [1, 2]) {
    await main.kill();
    await nextStep(ui, "Fail over");
    await expect(ui.heading("Fail over main → dr")).toBeVisible();
    await expect(ui.dialog.getByLabel(/^Planned.*main is unreachable/)).toBeDisabled();
    await expect(ui.dialog.getByLabel(/^Unplanned/)).toBeChecked();
    await expect(ui.dialog).toContainText(/web: writes after .*\d:\d\d/);
    await expect(ui.button("Fail over", ui.dialog)).toBeDisabled();
    await ui.expectAccessible();
    await ui.submit("Fail over", { ...NO_AGENT, "Type “main” to confirm": "main" });
    await expectReplicas(ui, /drRecoveredNot replicated/);
    await expect(ui.card("Last failover")).toContainText(/Succeeded.*web.*Up/);
    const recovered = await dr.api.vm("web");
    expect(recovered).toMatchObject({ phase: "running", nics: [{ network: drLan }] });
    expect(recovered.notes ?? "").toBe(notes);
    notes = `changed at dr in round ${round}`;
    await dr.api.call("vm_update", { vm: "web", body: { notes } });

    await main.start();
    await visit(ui, main, "/");
    await expect(page.getByText("In use at dr. Next, choose Hand back there.")).toBeVisible();
    await expect(ui.button("Fail over")).toBeHidden();

    await visit(ui, dr);
    await nextStep(ui, "Hand back");
    await ui.submit("Hand back");
    await expect(page.getByText("Next, choose Fail back at main.")).toBeVisible();

    await visit(ui, main);
    await nextStep(ui, "Fail back");
    await expect(ui.heading("Fail back dr → main")).toBeVisible();
    await ui.submit("Fail back", NO_AGENT);
    await expectReplicas(ui, /mainSourceReplicated/);
    expect(await main.api.vm("web")).toMatchObject({
      phase: "running",
      notes,
      nics: [{ network: lan }],
    });

    await visit(ui, dr);
    await expectReplicas(ui, /mainStandbyReady/);
    expect((await dr.api.vm("web")).phase).toBe("stopped");
  }

  await dr.kill();
  await main.kill();
  await main.start();
  await visit(ui, main, "/vms/web");
  await expect(ui.card("Availability")).toContainText("Newest recovery point");
  await ui.button("Allow start").click();
  await ui.submit("Allow start");
  await expect.poll(() => main.api.vm("web")).toMatchObject({ phase: "running" });
  expect((await main.api.vm("db")).phase).toBe("starting");
});

test("a plan is tested, and one VM is failed over as planned", async ({ main, dr, page, ui }) => {
  await ui.expectAccessible();
  await ui.choose("web", "Recovery points");
  await expect(ui.dialog).toContainText("Crash-consistent");
  await ui.button("Files", ui.dialog).first().click();
  await expect(ui.row("simulated-root")).toContainText("ext4");
  await ui.link("Virtual machines").click();
  await expect(ui.row("web")).toContainText(/Stopped.*Standby/);

  await ui.link("Site recovery").click();
  await nextStep(ui, "Test");
  await ui.submit("Test", { ...NO_AGENT, "Keep the test VMs": true });
  await expect(ui.card("Last test")).toContainText(/Succeeded.*web.*Up/);
  expect((await dr.api.vm("web-test")).phase).toBe("running");
  expect((await main.api.vm("web")).phase).toBe("running");
  await expect(ui.button("Test")).toBeDisabled();
  await ui.button("Actions for plan main").click();
  await expect(page.getByRole("menuitem", { name: "Fail back" })).toBeDisabled();
  await expect(page.getByRole("menuitem", { name: "Fail over" })).toBeEnabled();
  await page.keyboard.press("Escape");
  await ui.button("Clean up").click();
  await ui.submit("Clean up");
  await expect(ui.button("Clean up")).toBeHidden();
  expect((await dr.api.call("vm_list")).items).toHaveLength(2);

  await nextStep(ui, "Test");
  await ui.submit("Test", { "Boot timeout (seconds)": "600" });
  await expect(ui.card("Test")).toContainText("a boot timeout of 0 skips the wait");
  await ui.button("Cancel task").click();
  await expect(ui.card("Last test")).toContainText("Cancelled");
  await expect(ui.card("Notifications")).toBeEmpty();
  await expect(ui.card("Plan main")).toContainText(/Last successful test.*\d:\d\d/);

  await ui.button("Fail over").click();
  await expect(ui.dialog.getByLabel(/^Planned/)).toBeChecked();
  // An empty selection would mean all VMs to the API.
  await ui.fill({ "All eligible VMs": false });
  await expect(ui.button("Fail over", ui.dialog)).toBeDisabled();
  await ui.submit("Fail over", { ...NO_AGENT, web: true });
  await expect(ui.card("Last planned failover")).toContainText(/Succeeded.*web.*Up/);
  await ui.expectAccessible();
  await expect
    .poll(() => main.api.vm("web"))
    .toMatchObject({ phase: "stopped", replica_role: "failed_over" });
  expect((await main.api.vm("db")).phase).toBe("running");

  await visit(ui, dr, "/vms/web");
  await ui.link("Replication: Recovered").click();
  await ui.choose("web", "Reverse replication");
  await ui.submit("Reverse replication");
  await expect(page.getByRole("table", { name: "Replicas" })).toContainText("Source");
  await ui.choose("main", "Pause");
  await ui.submit("Pause");
  await expect(ui.button("Resume")).toBeVisible();

  await visit(ui, main, "/tasks");
  await expect(ui.row("Replication with dr").first()).toBeVisible();
});

test("a run includes only the VMs that its button and its form name", async ({
  main,
  dr,
  page,
  ui,
}) => {
  await main.api.call("vm_kill", { vm: "db" });
  await main.api.call("vm_delete", { vm: "db" });
  await expect(page.getByText("No longer replicated by main.")).toBeVisible({ timeout: 90_000 });
  await ui.button("Fail over").click();
  await expect(ui.dialog.getByText(/^All eligible VMs/)).toHaveText("All eligible VMsweb");
  await ui.button("Cancel").click();

  await main.kill();
  const { items } = await dr.api.call("recovery_plan_list");
  expect(items[0]?.selected_vms).toHaveLength(2);
  await expect(page.getByText("If main is lost, fail over.")).toBeVisible({ timeout: 90_000 });
  await ui.button("Fail over").click();
  for (const vm of ["db", "web"])
    await expect(ui.dialog.getByLabel(vm, { exact: true })).toBeChecked();
});
