import { expect, test } from "../support/fixtures";

const PASSWORD = "correct horse";

test("users and tokens are managed, and the audit log records it", async ({ page, ui }) => {
  await page.goto("/users");
  await ui.button("Create user").click();
  await ui.submit("Create", { Name: "on-call", Password: PASSWORD, "Confirm password": PASSWORD });
  await ui.choose("on-call", "Change role");
  await expect(ui.dialog.getByRole("radio", { name: "only the roles granted" })).toBeChecked();
  await ui.submit("Save", { Operator: true });
  await expect(ui.row("on-call")).toContainText("Operator");
  await ui.expectAccessible();
  await ui.choose("on-call", "Delete");
  await ui.submit("Delete");
  await expect(ui.row("on-call")).toBeHidden();

  await ui.link("Access").click();
  await ui.link("Tokens").click();
  await ui.button("Create API token").click();
  await ui.fill({ Name: "scraper", Role: "Viewer" });
  await ui.button("Create").click();
  const shownToken = async () => ({
    Authorization: `Bearer ${await page.getByLabel("Token", { exact: true }).textContent()}`,
  });
  const first = await shownToken();
  await ui.submit("Close");
  await ui.choose("scraper", "Allow renewal");
  await ui.submit("Allow renewal");
  await expect(ui.row("scraper")).toContainText("Yes");
  await ui.choose("scraper", "Rotate");
  await ui.button("Rotate").click();
  const headers = await shownToken();
  await ui.submit("Close");
  expect((await page.request.get("/metrics", { headers: first })).status()).toBe(401);
  await ui.expectAccessible();
  expect((await page.request.get("/metrics", { headers })).status()).toBe(200);
  await ui.choose("scraper", "Revoke");
  await ui.submit("Revoke");
  expect((await page.request.get("/metrics", { headers })).status()).toBe(401);

  await ui.link("Activity").click();
  await ui.link("Audit log").click();
  await page.getByLabel("Search the audit log").fill("on-call");
  await expect(ui.row("Create token")).toBeHidden();
  await expect(ui.row("Create user")).toContainText(/admin.*on-call.*Succeeded/);
  await ui.expectAccessible();
});

test("a viewer signs in at a deep link and cannot change anything", async ({
  page,
  context,
  ui,
  api,
}) => {
  await api.call("user_create", { body: { name: "auditor", password: PASSWORD, role: "viewer" } });
  await context.clearCookies();
  await page.goto("/volumes");
  await ui.signIn("auditor", "wrong password");
  await expect(page.getByRole("alert")).toContainText("password");
  await ui.signIn("auditor", PASSWORD);
  await expect(ui.button("Create volume")).toBeDisabled();
  await expect(ui.button("Create volume")).toHaveAccessibleDescription(/“Volume manage” action/);
  expect(await page.evaluate(() => [document.cookie, localStorage.length])).toEqual(["", 0]);

  await ui.button("Account of auditor").click();
  await ui.menuItem("Sign out").click();
  await ui.signIn("auditor", PASSWORD);
  await expect(ui.heading("Overview")).toBeVisible();
  await api.call("user_delete", { user: "auditor" });
  await expect(ui.button("Sign in")).toBeVisible({ timeout: 45_000 });
});
