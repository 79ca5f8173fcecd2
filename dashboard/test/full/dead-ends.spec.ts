// Wherever the dashboard refuses or advises something, the next step is within reach.

import { ova } from "../support/files";
import { expect, test } from "../support/fixtures";

test.use({ clusterFlags: "--hosts=1 --pending-host" });

test("the palette opens the console, which has the log of a stopped VM", async ({
  page,
  ui,
  api,
}) => {
  await api.runVm("crashed");
  await api.call("vm_kill", { vm: "crashed" });
  await page.goto("/vms");
  await expect(ui.row("crashed")).toBeVisible();
  await page.keyboard.press("Control+k");
  await page.getByRole("combobox", { name: "Command" }).fill("console crashed");
  await page.getByRole("option", { name: "Open console: crashed" }).click();
  const download = page.waitForEvent("download");
  await ui.button("Download log").click();
  expect((await download).suggestedFilename()).toBe("crashed.log");
});

test("a backup without a target leads to the targets", async ({ page, ui, api }) => {
  await api.createVm("unsaved");
  await page.goto("/vms/unsaved/backups");
  await ui.button("Back up now").click();
  await ui.link("Add a backup target first.").click();
  await expect(ui.button("Add target")).toBeVisible();
});

test("a silence's kind is chosen from a list", async ({ page, ui }) => {
  await page.goto("/alerts");
  await ui.button("Add silence").click();
  await ui.submit("Silence", { "Kind of alert": "Host down", Reason: "moving racks" });
  await expect(ui.row("moving racks")).toContainText("Host down");
});

test("an import explains a lone .vmx, a used name and a failed preview", async ({
  page,
  ui,
  api,
}) => {
  await api.uploadImage("mail.ova", "ova", ova());
  await api.createNetwork("mail", "10.94.0.0/24");
  await page.goto("/images");
  await expect(ui.row("mail.ova")).toBeVisible();
  await ui.link("Virtual machines").click();
  await ui.button("Import OVA").click();
  await ui.chooseFile("web.vmx", Buffer.from('config.version = "8"\nvirtualHW.version = "19"\n'));
  await expect.soft(ui.dialog).toContainText("Select web.vmx together with all other files");
  await ui.chooseFile("mail.ova", ova());
  await expect(
    ui.dialog.getByRole("option", { name: "mail.ova-2", selected: true }),
  ).toBeAttached();
  await ui.fill({ "Network for “VM Network”": "mail", "Memory (GiB)": "96" });
  await expect(ui.dialog).toContainText("The import would fail");
});
