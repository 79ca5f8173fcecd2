// What all forms share: they keep input, place errors, and say what they saved.

import type { Page } from "@playwright/test";
import { expect, test } from "../support/fixtures";

/** Does something that must ask about unsaved input, and answers. */
async function answer(page: Page, reply: "accept" | "dismiss", act: () => Promise<unknown>) {
  const asked = page.waitForEvent("dialog").then((question) => question[reply]());
  await Promise.all([asked, act()]);
}

test("Escape asks before it discards input", async ({ page, ui, api }) => {
  await api.createVm("guarded");
  const escape = () => page.keyboard.press("Escape");
  await page.goto("/vms/guarded");
  await ui.editSettings();
  await expect(ui.dialog).toBeVisible();
  await escape();
  await expect(ui.dialog).toBeHidden();

  await ui.editSettings();
  await ui.fill({ Notes: "typed" });
  await answer(page, "dismiss", escape);
  await expect(ui.dialog.getByLabel("Notes")).toHaveValue("typed");
  await answer(page, "accept", escape);
  await expect(ui.dialog).toBeHidden();
});

test("the wizard asks before Back or a link discards input", async ({ page, ui }) => {
  const back = () => page.evaluate(() => history.back());
  await page.goto("/vms");
  await ui.button("Create VM").click();
  await ui.step("General", { Name: "unfinished" });
  await answer(page, "dismiss", back);
  await answer(page, "dismiss", () => ui.link("Hosts").click());
  await expect(page).toHaveURL(/create-vm$/);
  await ui.button("Back").click();
  await expect(page.getByLabel("Name")).toHaveValue("unfinished");
  await answer(page, "accept", back);
  await expect(ui.heading("Virtual machines")).toBeVisible();
});

test("the wizard reports a taken name at its first step", async ({ page, ui, api }) => {
  await api.createVm("used");
  await page.goto("/vms");
  await expect(ui.row("used")).toBeVisible();
  await ui.button("Create VM").click();
  await ui.step("General", { Name: "Used" });
  await expect(page.getByLabel("Name")).toHaveAccessibleDescription(/already in use/);
});

test("a refused setting is marked at its field, and saves nothing", async ({ page, ui, api }) => {
  await page.goto("/settings");
  await ui.button("Edit", ui.card("Cluster")).click();
  await ui.fill({ Name: "halfway", "Virtual IP address": "not-an-ip" });
  await ui.button("Save", ui.dialog).click();
  const address = ui.dialog.getByLabel("Virtual IP address");
  await expect(address).toHaveAccessibleDescription(/^Invalid IPv4 address/);
  await expect(address).toBeFocused();
  await ui.expectAccessible();
  expect((await api.call("cluster_name_get")).name).not.toBe("halfway");
  await address.fill("");
  await expect(ui.dialog.getByRole("alert")).toBeHidden();
});

test("a save that fails halfway says what it saved", async ({ page, ui, api }) => {
  await page.route("**/placement", (route) =>
    route.request().method() === "PUT" ? route.fulfill({ status: 500 }) : route.fallback(),
  );
  await page.goto("/settings");
  await ui.button("Edit", ui.card("Cluster")).click();
  await ui.fill({ Name: "partial", Placement: "Fill one host at a time" });
  await ui.button("Save", ui.dialog).click();
  await expect(ui.dialog.getByRole("alert")).toContainText("Saved: name. Not saved: placement.");
  await api.call("cluster_name_set", { body: { name: null } });
});

for (const [lost, times, shown] of [
  ["one reply", 1, "Completed"],
  ["every reply", Infinity, "may or may not have made the change"],
] as const)
  test(`a new disk is not called left behind after the loss of ${lost}`, async ({
    page,
    ui,
    api,
  }) => {
    const { id } = await api.createVm(`lost ${lost}`);
    let dropped = 0;
    await page.route("**/apply", async (route) => {
      if (route.request().postDataJSON().dry_run || dropped++ >= times) return route.fallback();
      await route.fetch();
      await route.abort();
    });
    await page.goto(`/vms/${id}`);
    await ui.editSettings();
    await ui.button("Add disk").click();
    await ui.fill({ "Size (GiB)": "0.125" });
    await ui.button("Save", ui.dialog).click();
    await expect(page.getByText(shown)).toBeVisible();
    await expect(page.getByText("left behind")).toBeHidden();
    expect((await api.vm(id)).disks).toHaveLength(1);
  });
