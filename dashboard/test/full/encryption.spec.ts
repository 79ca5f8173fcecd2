import { expect, test } from "../support/fixtures";

// A key cannot be removed again, so no other file shares this cluster.
test.use({ clusterFlags: "--vms=0 --hosts=1" });

test("a saved key allows encrypted volumes and policies", async ({ page, ui, api }) => {
  await page.goto("/settings");
  await ui.button("Set up", ui.card("Volume encryption")).click();
  const [file] = await Promise.all([page.waitForEvent("download"), ui.button("Download").click()]);
  await expect(ui.button("Activate")).toBeDisabled();
  const { current_key, pending_key } = await api.call("encryption_get");
  expect(current_key).toBeUndefined();
  await ui.dialog.getByLabel("Key file").setInputFiles(await file.path());
  await ui.submit("Activate");
  await expect(ui.card("Volume encryption")).toContainText(`Cluster key${pending_key}`);
  await ui.expectAccessible();

  await ui.link("Volumes").click();
  await ui.button("Create volume").first().click();
  await ui.submit("Create", { Name: "secret", "Size (GiB)": "0.0625", Encrypt: true });
  await expect(ui.row("secret")).toContainText("Ready");
  const lock = ui.row("secret").getByRole("img", { name: "Encrypted" });
  await expect(lock).toBeVisible();
  await ui.choose("secret", "Rekey or decrypt");
  await ui.submit("Decrypt", { Encryption: "Decrypt" });
  await expect(lock).toBeHidden();

  await ui.link("Projects").click();
  await ui.choose("default", "Encryption policy");
  await ui.submit("Save", { "Require encryption": true });
  expect((await api.call("project_get", { project: "default" })).encryption_required).toBe(true);
});
