import { expect, test } from "../support/fixtures";

const PASSWORD = "correct horse";

// A second project changes every list, so this test has its own cluster.
test.use({ clusterFlags: "--hosts 1 --vms 0" });

test("a member works in a project and sees nothing else", async ({ page, context, ui, api }) => {
  await api.createVm("payroll");
  await api.createVm("legacy");
  await api.createNetwork("campus", "10.92.0.0/24");
  await api.call("user_create", { body: { name: "member", password: PASSWORD, role: "none" } });
  const location = { nfs: { server: "nas.invalid", export: "/vault" } };
  await api.call("backup_target_create", {
    body: { name: "vault", location, passphrase: PASSWORD },
  });
  await page.goto("/projects");
  await ui.button("Create project").click();
  await ui.submit("Create", { Name: "shop", vCPUs: "4" });
  await ui.link("Access").click();
  await ui.link("Groups").click();
  await ui.button("Create group").click();
  await ui.submit("Create", { Name: "developers", member: true });
  await ui.link("Roles").click();
  await ui.choose("operator", "Duplicate");
  await ui.submit("Create", { Name: "builder", "VM delete": false });
  await ui.link("Projects").click();
  await ui.link("shop").click();
  await ui.button("Grant role").click();
  await ui.submit("Grant", { "Grant to": "Group", Group: "developers", Role: "builder" });
  await expect(ui.row("developers")).toContainText("builder");
  await ui.expectAccessible();
  await ui.link("Networks").click();
  await ui.choose("campus", "Share");
  await ui.submit("Share");
  await ui.link("Virtual machines").click();
  await ui.choose("legacy", "Move to project");
  await ui.submit("Move", { Project: "shop" });
  await expect(ui.row("legacy")).toContainText("shop");
  await ui.button("Project: All projects").click();
  await ui.menuItem("default").click();
  await expect(ui.button("Project: default")).toBeVisible();
  await expect(ui.row("payroll")).toBeVisible();
  await expect(ui.row("legacy")).toBeHidden();

  await context.clearCookies();
  await page.goto("/");
  const refused: string[] = [];
  page.on("response", (response) => response.status() === 403 && refused.push(response.url()));
  await ui.signIn("member", PASSWORD);
  await expect(ui.card("vCPUs")).toContainText("1 of 4");
  await ui.button("Create VM").click();
  await ui.step("General", { Name: "cart" });
  await ui.step("Boot source", { "No media": true });
  await ui.step("Compute");
  await ui.step("Disk and network", { "Disk size (GiB)": "0.125", Network: "campus" });
  await ui.step("Review", {}, "Create VM");
  await ui.button("Serial").click();
  await expect(ui.card("Serial console")).toContainText("Input is echoed");

  await ui.link("Backups").click();
  await ui.button("Back up now").first().click();
  await expect(ui.dialog.getByLabel("Target").getByRole("option", { name: "vault" })).toHaveCount(
    1,
  );
  await expect(ui.dialog).not.toContainText("nas.invalid");
  await ui.submit("Back up", { VM: "cart", Target: "vault" });
  await expect(ui.row("vault")).toContainText("cart");
  await page.goto("/vms/cart");
  await ui.loaded();

  async function visitAll(name: string) {
    const links = page.getByRole("navigation", { name }).getByRole("link");
    for (const link of await links.all()) {
      await link.click();
      await expect(link).toHaveAttribute("aria-current", "page");
      await ui.loaded();
      await expect(page.getByRole("alert")).toHaveCount(0);
    }
  }
  await visitAll("Sections");
  await visitAll("Main");
  for (const [entry, tab] of Object.entries({ Activity: "Tasks", Access: "Grants" })) {
    await ui.link(entry).click();
    await expect(ui.heading(tab)).toBeVisible();
    await visitAll("Sections");
  }
  await expect(ui.link("Hosts")).toBeHidden();
  await ui.link("Virtual machines").click();
  await expect(ui.row("cart")).toContainText("Running");
  await expect(ui.row("payroll")).toBeHidden();
  await ui.button("Actions for legacy").click();
  await expect(ui.menuItem("Delete")).toBeDisabled();
  expect(refused).toEqual([]);

  await page.goto("/");
  await ui.loaded();
  await api.call("group_delete", { group: "developers" });
  await expect(page.getByText("You have no access yet")).toBeVisible();
});
