import { execFileSync } from "node:child_process";
import { mkdir, writeFile } from "node:fs/promises";
import { join } from "node:path";
import type { HostHealth } from "~/api/generated/schema";
import { Api } from "../support/api";
import { withCluster } from "../support/cluster";
import { expect, test } from "../support/fixtures";
import { MIB } from "../support/storage";

// No other file has these flags and shares the cluster, which a witness joins.
test.use({ clusterFlags: "--hosts=2 --vms=0" });

test("a host shows its last crash and its disks' health", async ({ page, ui, api, cluster }) => {
  await page.goto("/hosts/dev-2/health");
  const card = ui.card("Hardware health");
  await expect(card).toContainText(/Last kernel crashNone recorded.*No disk reports its health/);

  const pstore = join(cluster.dir, "dev-2/sys/fs/pstore");
  await mkdir(pstore, { recursive: true });
  await writeFile(
    join(pstore, "dmesg-erst-1"),
    "Panic#1 Part1\n<0>[   42.000000] Kernel panic - not syncing: Fatal machine check\n",
  );
  await ui.choose("dev-2", "Reboot");
  await ui.submit("Reboot");
  await expect(card).toContainText(/Last kernel crash.*Fatal machine check/, { timeout: 60_000 });

  // Simulated hosts have no state partition and no SMART data.
  const health: HostHealth = {
    ...(await api.call("host_health_get", { host: "dev-2" })),
    state_partition: { free_bytes: 512 * MIB, total_bytes: 2048 * MIB },
    disks: [
      {
        name: "sda",
        model: "Acme HDD",
        serial: "H1",
        status: "healthy",
        problems: [],
        media_errors: 0,
        temperature_celsius: 31,
      },
      {
        name: "nvme0n1",
        model: "Acme SSD",
        serial: "S1",
        status: "failing",
        problems: ["few spare blocks are left"],
        media_errors: 3,
        wear_percent: 97,
      },
    ],
  };
  await page.route("**/api/v1/hosts/*/health*", (route) => route.fulfill({ json: health }));
  await page.reload();
  await expect(card).toContainText("512 MiB of 2 GiB free");
  await expect(card).toContainText("Disk sdaHealthyAcme HDD, H1, 31 °CDisk");
  await expect(card).toContainText(/FailingFew spare blocks are left.*97% worn, 3 media errors/);
  await ui.expectAccessible();
});

test("a failed power supply appears on the Health tab", async ({ page, ui, cluster }) => {
  await page.goto("/hosts/dev-1/health");
  await expect(ui.card("Sensors")).toContainText("Simulated");
  await expect(ui.row("Fan 1")).toContainText("Healthy5400 RPM");
  await expect(ui.row("Fan 3")).toBeHidden();
  await page.getByLabel("Show unknown").check();
  await expect(ui.row("Fan 3")).toContainText("No Reading");

  const faults = join(cluster.dir, "dev-1/bmc-faults");
  await writeFile(faults, "power memory");
  await expect(ui.row("PS2 Status")).toContainText(/Failing.*Failure detected/, {
    timeout: 60_000,
  });
  await expect(ui.card("BMC event log")).toContainText("Uncorrectable ECC", { timeout: 60_000 });
  await expect(ui.card("Hardware health")).toContainText("PS2 Status", { timeout: 60_000 });
  await page.goto("/hosts");
  await expect(ui.row("dev-1").getByRole("img", { name: /dev-1/ })).toBeVisible();
  await page.goto("/hosts/dev-1/health");
  await ui.expectAccessible();
  await writeFile(faults, "");
});

test("the support bundle has a part of each host", async ({ page, ui }) => {
  await page.goto("/settings");
  await ui.button("Download bundle").click();
  await ui.expectAccessible();
  const [bundle] = await Promise.all([page.waitForEvent("download"), ui.submit("Download")]);
  expect(bundle.suggestedFilename()).toMatch(/^support-.*\.tar$/);
  const files = execFileSync("tar", ["-tf", await bundle.path()], { encoding: "utf8" });
  for (const file of ["cluster.tar.gz", "hosts/dev-1-", "hosts/dev-2-", "missing.txt"])
    expect(files).toContain(file);
});

// The last test, because the witness stops when it ends.
test("a witness joins, and is not offered for VMs", async ({ page, ui, api, playwright }) => {
  // A host that is not set up yet has this name too.
  await api.call("host_rename", { host: "dev-1", body: { name: "alpha" } });
  await page.goto("/");
  const memory = page.getByRole("link", { name: /^Memory reserved/ });
  await expect(memory).toContainText(/of \d+ GiB/);
  const capacity = (await memory.innerText()).match(/of \d+ GiB/)?.[0] ?? "";

  await ui.link("Hosts").click();
  await ui.button("Add host").click();
  await expect(ui.dialog).toContainText("lqx cluster verify");
  await ui.expectAccessible();
  await ui.fill({ Witness: true });
  await ui.button("Create join token").click();
  await expect(ui.dialog).toContainText("--setup-token SETUP_TOKEN");
  await ui.expectAccessible();
  const command = (await page.getByLabel("Command", { exact: true }).innerText()).split(" ");
  const option = (name: string) => command[command.indexOf(`--${name}`) + 1] ?? "";
  const to = {
    address: option("cluster"),
    fingerprint: option("fingerprint"),
    token: option("token"),
  };
  await ui.submit("Close");
  await expect(ui.card("Join tokens")).toContainText("Witnesses");
  await ui.expectAccessible();

  await withCluster(["--first-visit"], async ({ urls: [baseURL], setup_token }) => {
    const context = await playwright.request.newContext({
      baseURL,
      ignoreHTTPSErrors: true,
      storageState: undefined,
    });
    await new Api(context).call("system_join", { body: { to, setup_token } });
    await context.dispose();
    await expect(ui.row("dev-1")).toContainText(/Up.*Witness, voting.*Runs no VMs/, {
      timeout: 60_000,
    });
    await ui.expectAccessible();

    await ui.link("dev-1").click();
    await expect(ui.card("Membership")).toContainText(/Voting member.*Witness/);
    await expect(ui.card("Virtual machines")).toBeHidden();
    await ui.expectAccessible();
    await ui.link("Disks").click();
    await expect(ui.card("Disks")).toContainText("cannot be part of a pool");
    await ui.link("Health").click();
    await expect(ui.card("Hardware health")).toContainText("None recorded");

    await page.goto("/");
    await expect(page.getByRole("link", { name: /^Hosts up/ })).toContainText("3 of 3");
    await expect(memory).toContainText(capacity);
    await ui.expectAccessible();

    await ui.link("Volumes").click();
    await ui.button("Create volume").click();
    const hosts = ui.dialog.getByLabel("Host", { exact: true }).getByRole("option");
    await expect(hosts).toHaveText(["Automatic", "alpha", "dev-2"]);
  });
});
