import { expect, test } from "../support/fixtures";

test.use({ clusterFlags: "--hosts 3 --pending-host", colorScheme: "dark" });

test("hosts are approved by code or invited by token", async ({ page, ui, cluster }) => {
  await page.goto("/hosts");
  await ui.button("Approve").click();
  const code = cluster.join_code;
  await ui.fill({ "Verification code": "AAAA-AAAA" });
  await expect(ui.dialog).not.toContainText(code);
  await ui.button("Approve", ui.dialog).click();
  await expect(ui.dialog).toContainText("The code is not that of the machine");
  await ui.submit("Approve", { "Verification code": code });
  await expect(ui.row("dev-new")).toContainText("Up");

  await ui.button("Add host").click();
  await ui.fill({ "Number of hosts": "7" });
  await ui.button("Create join token").click();
  await expect(page.getByLabel("Command")).toContainText("lqx");
  await ui.submit("Close");
  await ui.expectAccessible();
  await ui.button("Revoke", ui.row("7")).click();
  await ui.submit("Revoke");
  await expect(ui.row("7")).toBeHidden();
});

test("maintenance shows its plan, evacuates the host and blocks migrations to it", async ({
  page,
  ui,
  api,
}) => {
  const { host } = await api.runVm("tenant", { host: "dev-2" });
  await page.goto("/hosts/dev-2");
  await ui.expectAccessible();
  await ui.button("Enter maintenance").click();
  await expect(ui.dialog).toContainText(/tenant.*Live migration/);
  await ui.submit("Enter maintenance");
  await expect(page.getByText("The host is evacuated")).toBeVisible();
  expect((await api.vm("tenant")).host).not.toBe(host);

  await page.goto("/vms/tenant");
  await ui.button("Migrate").click();
  await expect(page.getByRole("radio", { name: /dev-2.*maintenance/ })).toBeDisabled();
  await page.goBack();
  await ui.button("Exit maintenance").click();
  await expect(ui.button("Enter maintenance")).toBeVisible();
});

// Simulated hosts save at once. The appliance test covers the confirmation.
test("a bonded uplink is added", async ({ page, ui, api }) => {
  await page.goto("/hosts/dev-2/network");
  await ui.button("Edit networking").click();
  await ui.button("Add uplink").click();
  await ui.expectAccessible();
  await ui.submit("Apply", {
    "Uplink or NIC": "eth0",
    Name: "guests",
    NICs: "eth1, eth2",
    Bond: "LACP",
  });
  await expect(ui.row("guests")).toContainText("LACP");

  expect((await api.call("host_network_get", { host: "dev-2" })).settings.uplinks).toMatchObject([
    { nics: ["eth1", "eth2"] },
  ]);
});

test("a host is updated and rolled back", async ({ page, ui, api }) => {
  const { version } = await api.call("host_get", { host: "dev-3" });
  await page.goto("/hosts/dev-3/system");
  await expect(ui.button("Roll back")).toBeDisabled();
  await ui.expectAccessible();
  await ui.button("Update").click();
  await ui.chooseFile("limiquantix.efi", Buffer.from("simulated version 9.0.0"));
  await ui.button("Stage update").click();
  await ui.button("Reboot…").click();
  await ui.submit("Reboot");
  await expect(ui.card("Versions")).toContainText("Running9.0.0");
  await ui.button("Roll back").click();
  await ui.submit("Roll back");
  await expect(ui.card("Versions")).toContainText(`Running${version}`);
});

test("a host is updated without a reboot", async ({ page, ui, api }) => {
  const { version } = await api.call("host_get", { host: "dev-3" });
  await page.goto("/hosts/dev-3/system");
  await ui.button("Update").click();
  await ui.chooseFile("limiquantix.efi", Buffer.from("simulated version 9.0.0 live"));
  await ui.button("Stage update").click();
  await page.getByRole("dialog").getByRole("button", { name: "Activate live…" }).click();
  await ui.submit("Activate");
  await expect(ui.card("Versions")).toContainText("Running9.0.0");
  await ui.button("Roll back").click();
  await ui.submit("Roll back");
  await expect(ui.card("Versions")).toContainText(`Running${version}`);
});

test("a host's NTP servers are saved", async ({ page, ui }) => {
  await page.goto("/hosts/dev-2/system");
  await ui.button("Edit").click();
  await ui.submit("Save", { "NTP servers": "127.0.0.1" });
  await expect(ui.card("Time and options")).toContainText("127.0.0.1");
});

test("another host's log is shown and searched", async ({ page, ui, api }) => {
  const [line] = (await api.call("host_logs", { host: "dev-2" })).items.slice(-1);
  await page.goto("/hosts/dev-2/logs");
  await expect(page.getByRole("log")).toContainText(String(line?.message));
  await page.getByRole("searchbox").fill(String(line?.message));
  await ui.expectAccessible();
  await page.getByRole("searchbox").fill("no-such-entry");
  await expect(page.getByText("No log entries match")).toBeVisible();
});

test("the page recovers when its own host reboots", async ({ page, ui }) => {
  await page.goto("/hosts");
  await ui.choose("dev-1", "Reboot");
  const reconnected = page.waitForResponse(
    (response) => response.url().endsWith("/events") && response.ok(),
  );
  await Promise.all([
    page.waitForFunction(() => document.body.textContent?.includes("Connection lost")),
    ui.submit("Reboot"),
    reconnected,
  ]);
  await expect(page.getByText("Connection lost")).toBeHidden();
  await expect(ui.row("dev-1")).toContainText("Up");
});
