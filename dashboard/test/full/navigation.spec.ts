import { expect, test } from "../support/fixtures";

test.use({ clusterFlags: "--hosts 1 --vms 1" });

test("the sidebar fits the window, even with the project switcher", async ({ page, ui, api }) => {
  await api.call("project_create", { body: { name: "shop" } });
  await page.goto("/");
  await expect(page.getByRole("button", { name: /^Project: / })).toBeVisible();
  await expect(ui.link("Overview")).toBeInViewport({ ratio: 1 });
  await expect(ui.link("Settings")).toBeInViewport({ ratio: 1 });
});

test("pages that share a sidebar entry keep their addresses", async ({ page, ui }) => {
  for (const [path, entry, tab] of [
    ["/tasks", "Activity", "Tasks"],
    ["/timeline", "Activity", "Timeline"],
    ["/audit", "Activity", "Audit log"],
    ["/access", "Access", "Grants"],
    ["/access/grants", "Access", "Grants"],
    ["/access/roles", "Access", "Roles"],
    ["/access/groups", "Access", "Groups"],
    ["/users", "Access", "Users"],
    ["/tokens", "Access", "Tokens"],
  ] as const) {
    await page.goto(path);
    await expect(ui.heading(tab)).toBeVisible();
    await expect(page.locator("[aria-current=page]")).toHaveText([entry, tab]);
  }
});
