import { mkdir, readFile, rename, symlink, writeFile } from "node:fs/promises";
import { randomBytes } from "node:crypto";
import { join } from "node:path";
import { expect, test } from "../support/fixtures";

// No other file has these flags, so the cluster is not shared.
test.use({ clusterFlags: "--hosts=1 --vms=0" });

test("a backup is browsed, and files and folders are downloaded", async ({
  page,
  ui,
  api,
  cluster,
}) => {
  await api.createVm("archive", { disks: [await api.createDisk("archive-root")] });
  const location = { nfs: { server: "127.0.0.1", export: "/srv/files" } };
  const body = { name: "files", location, passphrase: "correct horse" };
  await api.call("backup_target_create", { body });
  const target = () => api.call("backup_target_get", { target: "files" });
  await expect.poll(target).toMatchObject({ phase: "ready" });
  const created = await api.call("vm_backup_create", { body: { vm: "archive", target: "files" } });
  const { id: backup, name } = created.object;
  await expect.poll(() => api.call("vm_backup_get", { backup })).toMatchObject({ phase: "ready" });

  async function download(label: string) {
    const started = page.waitForEvent("download");
    await ui.link(label).click();
    return started;
  }

  await page.goto("/backups");
  await ui.choose(name, "Browse files");
  await expect(ui.row("simulated-windows")).toContainText(/BitLocker.*Unreadable: it is encrypted/);
  await expect(ui.link("simulated-windows")).toBeHidden();
  for (const folder of ["simulated-root", "home", "ann"]) await ui.link(folder).click();
  await expect(ui.row("<b>not bold.txt")).toBeVisible();
  await ui.expectAccessible();
  for (const [shown, saved] of [
    ["Größe 報告.txt", "Größe 報告.txt"],
    ["caf\\xe9.txt", "caf%xe9.txt"],
  ]) {
    const file = await download(`Download ${shown}`);
    expect(file.suggestedFilename()).toBe(saved);
    expect(await readFile(await file.path(), "utf8")).toContain("A simulated file");
  }
  const zip = await download("Download zip");
  expect(zip.suggestedFilename()).toBe("ann.zip");
  expect(await readFile(await zip.path(), "latin1")).toMatch(/^PK.*ann\/caf%xe9\.txt/s);

  // The guest fails at a path that is too long, after it has sent a large file.
  const home = join(cluster.dir, "simulated-files/simulated-root/home");
  const deep = Array<string>(12).fill("d".repeat(200)).join("/");
  await writeFile(join(home, "a"), randomBytes(4 << 20));
  for (const half of ["b", "c"]) await mkdir(join(home, half, deep), { recursive: true });
  await rename(join(home, "c"), join(home, "b", deep, "c"));
  await ui.link("home").click();
  await expect(ui.row("ann")).toBeVisible();
  const failure = await (await download("Download tar")).failure();
  // Node.js cannot delete the whole path.
  await rename(join(home, "b", deep, "c"), join(home, "c"));
  expect(failure).not.toBeNull();

  await symlink("/nowhere", join(home, "ann/dangling"));
  await page.goto(`/backups/${backup}/files?path=/simulated-root/home/ann/dangling`);
  await ui.button("Download").click();
  await expect(ui.card("Notifications")).toContainText("Download failed");

  for (const place of ["File systems", "simulated-data", "invoices"]) await ui.link(place).click();
  await expect(page.getByText("1000 of 1100 entries")).toBeVisible();
  await ui.button("Next page").click();
  await expect(ui.row("1001.txt")).toBeVisible();
  await page.getByLabel("Skip to a name").fill("0500");
  await page.keyboard.press("Enter");
  await expect(ui.row("0500.txt")).toBeVisible();
  await page.reload();
  await expect(ui.row("0500.txt")).toBeVisible();
});
