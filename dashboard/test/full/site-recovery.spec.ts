import { request } from "@playwright/test";
import { Api } from "../support/api";
import { withCluster } from "../support/cluster";
import { browserTest, expect } from "../support/fixtures";

interface Site {
  url: string;
  api: Api;
}

const withSite = (use: (site: Site) => Promise<void>) =>
  withCluster(["--hosts", "1"], async ({ urls: [url = ""], user, password }) => {
    const api = new Api(
      await request.newContext({
        baseURL: url,
        ignoreHTTPSErrors: true,
        extraHTTPHeaders: { Origin: url },
      }),
    );
    await api.call("session_cookie_create", { body: { name: user, password } });
    await use({ url, api });
    await api.context.dispose();
  });

const test = browserTest.extend<{ main: Site; dr: Site }>({
  main: ({}, use) => withSite(use),
  dr: ({}, use) => withSite(use),
});

// The agent of a simulated guest never answers a recovery run.
const NO_AGENT = { "Boot timeout (seconds)": "0" };

test("a VM is replicated to a second site, tested and failed over", async ({
  main,
  dr,
  page,
  ui,
}) => {
  // Cookies ignore the port, so the browser holds the session of only one site at a time.
  async function visit({ url, api }: Site, path: string) {
    await page.goto("about:blank");
    await page.context().addCookies((await api.context.storageState()).cookies);
    await page.goto(new URL(path, url).href);
  }
  async function beginPairing(site: Site, Name: string) {
    await visit(site, "/");
    await ui.link("Site recovery").click();
    await ui.button("Pair site").click();
    await expect(ui.dialog.getByRole("textbox")).toHaveCount(2);
    await ui.dialog.getByText("Addresses, storage and limits").click();
    await ui.fill({ Name, "Addresses of this cluster": new URL(site.url).host });
  }

  await main.api.createNetwork("lan", "10.81.0.0/24");
  await dr.api.createNetwork("dr-lan", "10.82.0.0/24");
  await main.api.runVm("web", {
    disks: [await main.api.createDisk("web-root")],
    nics: [{ network: "lan" }],
  });

  await beginPairing(dr, "main");
  await ui.expectAccessible();
  await ui.button("Create pairing code").click();
  const code = await ui.dialog.getByLabel("Pairing code", { exact: true }).innerText();
  await beginPairing(main, "dr");
  await ui.submit("Pair", { "Code from the other site": code });
  await expect(ui.card("dr")).toContainText("Connected");

  await ui.button("Replicate VMs").click();
  await ui.expectAccessible();
  await ui.submit("Save", { web: true, "Recovery point objective (minutes)": "30" });
  await expect(ui.card("dr")).toContainText("web (RPO 30 min, 24 points)");
  await ui.link("Replicas").click();
  await expect(page.getByText("network “lan” has no mapping")).toBeVisible();

  await visit(dr, "/site-recovery/plans");
  await ui.link("main").click();
  await expect(ui.card("Settings")).toContainText("web");
  await ui.button("Edit").click();
  await ui.button("Add network mapping").click();
  await ui.expectAccessible();
  await ui.submit("Save", { "At the other site": "lan", "At this site": "dr-lan" });
  await expect(ui.card("Settings")).toContainText("lan → dr-lan");

  await visit(main, "/site-recovery/replicas");
  await expect(ui.row("web")).toContainText(/Source.*Replicated.*30 min/);

  await visit(dr, "/site-recovery/replicas");
  await expect(ui.row("web")).toContainText(/Standby.*Ready/);
  await ui.expectAccessible();
  await ui.choose("web", "Recovery points");
  await expect(ui.dialog).toContainText("Crash-consistent");
  await ui.submit("Close");
  await ui.link("Virtual machines").click();
  await expect(ui.row("web")).toContainText(/Stopped.*Standby/);

  await visit(dr, "/site-recovery/plans");
  await ui.link("main").click();
  await ui.button("Test").click();
  await ui.submit("Test", { ...NO_AGENT, "Keep the test VMs": true });
  await expect(ui.card("Test")).toContainText(/Succeeded.*web.*Up/);
  expect((await dr.api.vm("web-test")).phase).toBe("running");
  expect((await main.api.vm("web")).phase).toBe("running");
  await ui.button("Clean up").click();
  await ui.submit("Clean up");
  await expect(ui.button("Clean up")).toBeHidden();
  await expect
    .poll(async () => (await dr.api.call("vm_list")).items)
    .toMatchObject([{ name: "web" }]);

  await ui.button("Fail over").click();
  await ui.fill({ Unplanned: true });
  await expect(ui.button("Fail over", ui.dialog)).toBeDisabled();
  await ui.expectAccessible();
  // An empty selection would mean all VMs to the API.
  await ui.fill({ Planned: true, "All eligible VMs": false });
  await expect(ui.button("Fail over", ui.dialog)).toBeDisabled();
  await ui.submit("Fail over", { ...NO_AGENT, web: true });
  await expect(ui.card("Planned failover")).toContainText(/Succeeded.*web.*Up/, {
    timeout: 60_000,
  });
  await expect(page.getByText("Not replicated since the failover: web")).toBeVisible();
  await ui.expectAccessible();
  const { id: network } = await dr.api.call("network_get", { network: "dr-lan" });
  expect(await dr.api.vm("web")).toMatchObject({ phase: "running", nics: [{ network }] });
  await expect
    .poll(() => main.api.vm("web"))
    .toMatchObject({ phase: "stopped", replica_role: "failed_over" });

  await visit(dr, "/vms/web");
  await ui.link("Replication: Recovered").click();
  await ui.choose("web", "Reverse replication");
  await ui.submit("Reverse replication");
  await expect(ui.row("web")).toContainText("Source");

  await ui.link("Sites").click();
  await ui.choose("main", "Pause");
  await ui.submit("Pause");
  await expect(ui.card("main")).toContainText("StatusPaused");

  await visit(main, "/tasks");
  await expect(ui.row("Replication with dr").first()).toBeVisible();
});
