import { expect, test } from "../support/fixtures";

test.beforeEach(({ page }) => page.goto("/alerts"));

test("a rule's alert is acknowledged and silenced", async ({ page, ui, api }) => {
  await api.runVm("watched");
  await ui.button("Create rule").click();
  await ui.submit("Save", {
    Name: "full",
    Measurement: "Fullest guest file system (%)",
    Warning: "10",
    "Duration (seconds)": "0",
  });
  const alert = ui.card("Current alerts").getByRole("listitem").filter({ hasText: "“watched”" });
  await expect(alert).toContainText("is 20%", { timeout: 90_000 });
  const choose = async (name: string) => {
    await alert.getByRole("button", { name: /^Actions/ }).click();
    await page.getByRole("menuitem", { name }).click();
  };
  await choose("Acknowledge");
  await ui.submit("Acknowledge", { Comment: "on it" });
  await expect(alert).toContainText(/Acknowledged by .*on it/);
  await choose("Silence");
  await ui.submit("Silence", { Reason: "disk ordered" });
  await expect(alert).toContainText(/Silenced by .*disk ordered/);
  await expect(ui.card("Silences")).toContainText("Rule full, watched");
  await ui.expectAccessible();

  await ui
    .card("Silences")
    .getByRole("button", { name: /^Actions/ })
    .click();
  await page.getByRole("menuitem", { name: "End silence" }).click();
  await expect(alert).not.toContainText("Silenced");
  await ui.choose("full", "Delete");
  await ui.submit("Delete");
  await expect(alert).toBeHidden();
});

test("a threshold is changed and restored", async ({ ui }) => {
  for (const [entered, shown] of [
    ["90", "90"],
    ["", "85"],
  ] as const) {
    await ui.choose("Pool nearly full", "Edit");
    await ui.submit("Save", { "Warning (% full)": entered });
    await expect(ui.row("Pool nearly full")).toContainText(shown);
  }
});

test("a fractional threshold is refused instead of rounded", async ({ ui }) => {
  await ui.button("Create rule").click();
  await ui.fill({ Warning: "2.5", Name: "fraction" });
  await ui.button("Save", ui.dialog).click();
  await expect(ui.dialog.getByLabel("Warning")).toHaveValue("2.5");
  await expect(ui.dialog.getByLabel("Warning")).toBeFocused();
});
