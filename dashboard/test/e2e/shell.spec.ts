import { gzipSync } from "node:zlib";
import { expect, test } from "../support/fixtures";

test("the palette, shortcuts and menus work from the keyboard", async ({ page, ui, api }) => {
  await api.createVm("needle");
  await page.goto("/");
  await ui.loaded();
  async function run(command: string) {
    await page.keyboard.press("Control+k");
    await page.getByRole("combobox", { name: "Command" }).pressSequentially(command);
    await expect(ui.dialog.getByRole("option")).toHaveAttribute("data-active-item");
    await page.keyboard.press("Enter");
    await expect(ui.dialog).toBeHidden();
  }

  await run("dark");
  await page.reload();
  await expect(page.getByRole("main")).toHaveCSS("color-scheme", "dark");
  await ui.expectAccessible();
  await run("needle");
  await ui.button("Actions for needle").press("Enter");
  await expect(page.getByRole("menu")).toBeFocused();
  await page.keyboard.press("ArrowUp");
  await expect(ui.menuItem("Delete")).toBeFocused();
  await page.keyboard.press("Enter");
  await expect(ui.button("Cancel")).toBeFocused();
  await page.keyboard.press("Escape");
  await expect(ui.button("Actions for needle")).toBeFocused();

  await page.keyboard.type("gh");
  await expect(ui.row("dev-1")).toBeVisible();
  await page.keyboard.type("/dev-2");
  await expect(ui.row("dev-1")).toBeHidden();
  await page.keyboard.press("Control+k");
  await ui.expectAccessible();
});

test("missing objects and failed requests are explained", async ({ page, context, ui }) => {
  await page.goto("/vms/missing");
  await expect(page.getByRole("alert")).toContainText("missing");
  await context.setOffline(true);
  await ui.link("Activity").click();
  await expect(page.getByRole("alert")).toContainText("The host is unreachable");
  await context.setOffline(false);
  await page.goto("/no-such-page");
  await expect(ui.heading("Page not found")).toBeVisible();
});

test("the first load is below 300 kB and has no console code", async ({ page, ui }) => {
  await page.goto("/");
  await ui.loaded();
  const urls = await page.evaluate(async () => {
    await document.fonts.ready;
    return performance.getEntriesByType("resource").map(({ name }) => name);
  });
  const files = [...new Set([page.url(), ...urls])].filter((url) => !url.includes("/api/"));
  expect(files.filter((url) => !url.startsWith(page.url()) || url.includes("Console"))).toEqual([]);
  // hostd-dev serves a directory as it is. The appliance serves gzip.
  let bytes = 0;
  for (const url of files)
    bytes += gzipSync(
      await (await page.request.get(url, { headers: { Accept: "text/html" } })).body(),
    ).length;
  console.log(`First load: ${bytes} bytes`);
  expect(bytes).toBeGreaterThan(100_000);
  expect(bytes).toBeLessThan(300_000);
});
