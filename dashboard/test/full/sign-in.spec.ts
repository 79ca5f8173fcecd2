import { expect, test } from "../support/fixtures";
import { totpCode, withProvider } from "../support/identity";

test("an OIDC provider is added, and its user signs in at a deep link", async ({
  page,
  context,
  ui,
  api,
  baseURL,
}) => {
  test.skip(!("parse" in URL), "oidc-provider needs Node.js 20.18");
  await withProvider(`${baseURL}/sign-in/sso`, async ({ issuer, secret, certificate }) => {
    await page.goto("/settings");
    await ui.button("Add provider").click();
    await ui.submit("Add", {
      Name: "sso",
      "Issuer URL": issuer,
      "Client ID": "lqx",
      "Client secret": secret,
      Scopes: "groups",
      "CA certificate": certificate,
    });
    await expect(() => api.call("identity_provider_test", { provider: "sso" })).toPass();
    await ui.choose("sso", "Test connection");
    await expect(ui.dialog).toContainText("signing keys: 1");

    await context.clearCookies();
    await page.goto("/tokens");
    await ui.button("Continue with sso").click();
    await ui.fill({ Subject: "1", Name: "ann", Groups: "dev" }, page);
    await ui.button("Continue").click();
    await expect(page).toHaveURL(`${baseURL}/tokens`);
    const user = await api.call("user_get", { user: "ann@sso" });
    expect(user.external?.groups).toEqual(["dev"]);

    await page.goto("/sign-in/sso?code=c&state=forged");
    await expect(page.getByRole("alert")).toContainText("not started by this client");
    await api.call("identity_provider_delete", { provider: "sso" });
  });
});

test("a user turns on TOTP and signs in with a code", async ({ page, context, ui, api }) => {
  const [name, password] = ["careful", "correct horse"];
  await api.call("user_create", { body: { name, password, role: "viewer" } });
  await context.clearCookies();
  await page.goto("/tokens");
  await ui.signIn(name, password);
  await ui.button(`Account of ${name}`).click();
  await ui.menuItem("Two-factor authentication").click();
  await ui.fill({ Password: password });
  await ui.button("Continue").click();
  const key = (await ui.dialog.getByLabel("Key", { exact: true }).textContent()) ?? "";
  await ui.fill({ "One-time code": totpCode(key) });
  await ui.button("Confirm").click();
  await expect(ui.dialog.getByLabel("Recovery codes")).toContainText(/(\w{4}-){4}/);

  await context.clearCookies();
  await page.reload();
  await ui.signIn(name, password);
  await ui.fill({ "One-time code": totpCode(key, 1) }, page);
  await ui.button("Sign in").click();
  await expect(ui.button(`Account of ${name}`)).toBeVisible();
  await api.call("user_delete", { user: name });
});
