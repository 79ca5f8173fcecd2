import type { Page } from "@playwright/test";
import { withCluster } from "../support/cluster";
import { iso } from "../support/files";
import { browserTest, expect, test } from "../support/fixtures";

const PASSWORD = "correct horse";
const PHONE = { width: 390, height: 844 };

const pageWidth = (page: Page) => page.evaluate(() => document.documentElement.scrollWidth);

test.use({ clusterFlags: "--hosts 1" });

browserTest("a first visitor corrects a network and an ISO under a running VM", ({ page, ui }) =>
  withCluster(["--first-visit"], async ({ urls, setup_token }) => {
    await page.goto(`${urls[0]}/`);
    await ui.fill(
      { "Setup token": setup_token, Password: PASSWORD, "Confirm password": PASSWORD },
      page,
    );
    await ui.button("Create administrator").click();
    await ui.button("Create network").click();
    await ui.submit("Create", { Name: "lna", VLAN: "20" });
    await ui.button("Upload image").click();
    await ui.chooseFile("download.iso", iso());
    await ui.submit("Upload");
    await expect(ui.card("Get started").getByText("Done")).toHaveCount(2);
    await ui.button("Create VM", ui.card("Get started")).click();
    await ui.step("General", { Name: "first" });
    await ui.step("Boot source", { ISO: "download.iso" });
    await ui.step("Compute");
    await ui.step("Disk and network", { "Disk size (GiB)": "0.125" });
    await ui.step("Review", {}, "Create VM");
    await expect(ui.card("Display console")).toContainText("Connected");

    await ui.link("Networks").click();
    await ui.choose("lna", "Edit");
    await expect(ui.dialog).toContainText("1 connected adapter");
    await ui.expectAccessible();
    await ui.submit("Save", { Name: "lan", VLAN: "30", MTU: "1400" });
    await expect(ui.row("lan")).toContainText("VLAN 30, MTU 1400");
    await ui.link("lan").click();
    await ui.button("Edit").click();
    await ui.submit("Save", { MTU: "" });
    await expect(page.getByText(/VLAN 30$/)).toBeVisible();
    await ui.button("Edit").click();
    await ui.submit("Save", { VLAN: "", "Guest-tagged VLANs": "all" });
    await expect(page.getByText(/trunk all$/)).toBeVisible();
    await ui.link("Images").click();
    await ui.choose("download.iso", "Rename");
    await ui.submit("Rename", { Name: "Debian 13" });
    await ui.link("Volumes").click();
    await ui.choose("first-disk0", "Rename");
    await ui.submit("Rename", { Name: "system" });

    await ui.link("Virtual machines").click();
    await expect(ui.row("first")).toContainText("Running");
    await ui.link("first").click();
    await ui.button("Edit", ui.card("Availability")).click();
    await ui.submit("Save", {
      "After a kernel panic": "Power off",
      "Start with the host": true,
    });
    await expect(ui.card("Availability")).toContainText("Power off");
    await ui.link("Hardware").click();
    await expect(ui.row("system")).toBeVisible();
    await expect(ui.row("lan")).toBeVisible();
    await expect(ui.card("CD-ROM drives")).toContainText("Debian 13");
  }),
);

test("a colleague gets a VM with its network and ISO, and chooses a pool", async ({
  page,
  context,
  ui,
  api,
}) => {
  await api.createNetwork("campus", "10.92.0.0/24");
  await api.uploadImage("setup.iso", "iso", iso());
  await api.createVm("payroll", { nics: [{ network: "campus" }] });
  await api.runVm("cart", { nics: [{ network: "campus" }], cdroms: [{ image: "setup.iso" }] });
  await api.call("pool_create", {
    body: { name: "nsa", kind: { nfs: { server: "nas.invalid", export: "/vms" } } },
  });
  await api.call("project_create", { body: { name: "shop" } });
  await api.call("user_create", { body: { name: "anne", password: PASSWORD, role: "none" } });
  await api.call("grant_create", {
    body: {
      role: "operator",
      subject_kind: "user",
      subject: "anne",
      scope_kind: "project",
      scope: "shop",
    },
  });

  await page.goto("/pools");
  await ui.choose("nsa", "Edit");
  await ui.submit("Save", { Name: "nas", Server: "filer.invalid" });
  await ui.choose("nas", "Lock revocation");
  await ui.fill({ "Revoke the locks": true });
  await ui.button("Save", ui.dialog).click();
  await expect(ui.dialog).toContainText("not verified");
  await ui.submit("Save", { "Revoke the locks": false });
  await ui.link("nas").click();
  await expect(ui.card("Details")).toContainText("filer.invalid");
  await ui.link("Access").click();
  await ui.link("Users").click();
  await ui.choose("anne", "Rename");
  await ui.submit("Rename", { Name: "ann" });
  await ui.link("Virtual machines").click();
  await ui.choose("cart", "Move to project");
  await ui.fill({ Project: "shop" });
  await expect(ui.dialog.getByLabel("Image setup.iso")).toHaveValue("move");
  await expect(ui.dialog).toContainText("Other objects use it too.");
  await ui.expectAccessible();
  await ui.submit("Move", { "Network campus": "Share it with all projects" });
  await expect(ui.row("cart")).toContainText("shop");

  await context.clearCookies();
  await page.goto("/volumes");
  await ui.signIn("ann", PASSWORD);
  await ui.button("Create volume").click();
  await ui.fill({ "Storage pool": "nas" });
  await expect(ui.dialog).toContainText("Allows failover.");
  await ui.submit("Create", { Name: "orders", "Size (GiB)": "0.125" });
  await expect(ui.row("orders")).toContainText("nas");
  await page.goto("/create-vm");
  await ui.step("General", { Name: "reviewed" });
  await ui.step("Boot source", { "No media": true });
  await ui.step("Compute");
  await ui.step("Disk and network", { "Storage pool": "nas" });
  await expect(ui.card("Review")).toContainText("GiB on nas");
  await page.goto("/images");
  await expect(ui.row("setup.iso")).toBeVisible();
  await ui.link("Virtual machines").click();
  await expect(ui.row("cart")).toContainText("Running");
  await expect(ui.row("payroll")).toBeHidden();
});

test("a linked clone changes project once its template's image is shared", async ({
  page,
  ui,
  api,
}) => {
  await api.call("project_create", { body: { name: "lab" } });
  await api.uploadImage("base.raw", "disk", Buffer.alloc(1 << 20, 1));
  await api.call("template_create", { body: { name: "base", image: "base.raw", disk_size: 16 } });
  await api.call("template_deploy", { template: "base", body: { name: "linked", local: true } });
  await page.goto("/vms");
  await expect(ui.row("linked")).toBeVisible();
  await ui.choose("linked", "Move to project");
  await ui.fill({ Project: "lab" });
  await expect(ui.dialog).toContainText("Other objects use it too.");
  await ui.submit("Move", { "Image base.raw": "Share it with all projects" });
  await expect(ui.row("linked")).toContainText("lab");
});

test("a bad name is explained beside its field before any request", async ({ page, ui, api }) => {
  await api.createVm("patched");
  const refused: string[] = [];
  page.on("response", (response) => response.status() === 400 && refused.push(response.url()));
  await page.goto("/vms");
  await ui.button("Create VM").click();
  await ui.fill({ Name: "web/01" }, page);
  await expect(page.getByRole("alert")).toContainText("cannot contain “/”");
  await ui.expectAccessible();
  await ui.fill({ Name: "web-" }, page);
  await expect(page.getByRole("alert")).toBeHidden();
  await ui.button("Next").click();
  await expect(ui.card("General").getByRole("alert")).toContainText("cannot end with “-”");

  await page.goto("/vms/patched/snapshots");
  await ui.button("Take snapshot").click();
  await ui.fill({ Name: "pre-patch 26/12" });
  await ui.button("Take snapshot", ui.dialog).click();
  await expect(ui.dialog.getByRole("alert")).toHaveText(/^A name cannot contain “\/”/);
  await ui.submit("Take snapshot", { Name: "pre-patch", Description: "Before 26/12" });
  await expect(ui.card("Snapshots")).toContainText("Before 26/12");
  await ui.choose("pre-patch", "Edit");
  await ui.submit("Save", { Name: "December", Description: "Known good" });
  await expect(page.getByRole("listitem", { name: "December" })).toContainText("Known good");
  expect(refused).toEqual([]);
});

test("markup, formulas, long and Arabic text stay text and fit a phone", async ({
  page,
  ui,
  api,
}) => {
  const long = "W".repeat(150);
  const markup = "<img src=x> =SUM(A1:A9)";
  const name = "خادم الويب";
  const { id } = await api.createVm("plain");
  await api.call("vm_snapshot_take", {
    vm: id,
    body: { name: long.slice(0, 63), description: long },
  });
  const project = await api.call("project_create", { body: { name: "wide", description: long } });
  await page.goto(`/vms/${id}`);
  await ui.editSettings();
  await ui.fill({ Tags: "env:prod, a;b" });
  await expect(ui.dialog.getByRole("alert")).toContainText("A tag cannot contain “;”");
  await ui.submit("Save", { Name: name, Tags: "env:prod, team=db", Notes: `${markup}\n${long}` });
  await expect(ui.heading(name)).toBeVisible();
  await expect(page.getByText(markup)).toBeVisible();
  await expect(page.locator("main img[src=x]")).toHaveCount(0);
  expect((await api.vm(id)).tags).toEqual(["env:prod", "team=db"]);

  await page.setViewportSize(PHONE);
  for (const [path, text] of Object.entries({
    [`/vms/${id}`]: long,
    [`/vms/${id}/snapshots`]: long,
    [`/projects/${project.id}`]: long,
    "/projects": "wide",
  })) {
    await page.goto(path);
    await ui.loaded();
    await expect(page.getByText(text).first()).toBeAttached();
    expect(await pageWidth(page), path).toBeLessThanOrEqual(PHONE.width);
  }
});
