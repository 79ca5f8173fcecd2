import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer } from "node:http";
import { request } from "node:https";
import type { AddressInfo } from "node:net";
import { apiUrl } from "~/api/operations";
import { sha256 } from "../support/api";
import { expect, test } from "../support/fixtures";

test("an image from a URL becomes a volume and a VM, which are exported", async ({
  page,
  ui,
  api,
}) => {
  const disk = Buffer.alloc(1024 * 1024, "disk");
  const server = createServer((_, response) => response.end(disk));
  await once(server.listen(0, "127.0.0.1"), "listening");
  const { port } = server.address() as AddressInfo;
  await page.goto("/images");
  await ui.button("Add from URL").click();
  await ui.fill({ URL: `http://127.0.0.1:${port}/pulled.raw`, Checksum: sha256(disk) });
  await ui.expectAccessible();
  await ui.submit("Download");
  await expect(ui.row("pulled.raw")).toContainText("Ready");
  server.close();

  await api.call("volume_create", {
    body: { name: "pulled", size: 1, local: true, from_image: "pulled.raw" },
  });
  await api.createVm("exported", { disks: [{ volume: "pulled" }] });
  async function download(fields = {}) {
    const [file] = await Promise.all([page.waitForEvent("download"), ui.submit("Export", fields)]);
    return { name: file.suggestedFilename(), path: await file.path() };
  }
  await ui.link("Volumes").click();
  await ui.choose("pulled", "Export");
  const raw = await download({ Format: "Raw" });
  expect([raw.name, sha256(await readFile(raw.path))]).toEqual(["pulled.raw", sha256(disk)]);

  await page.goto("/vms/exported");
  await ui.choose("exported", "Export OVA");
  const ova = await download();
  expect(execFileSync("tar", ["-tf", ova.path]).toString()).toBe(
    "exported.ovf\nexported.mf\nexported-disk1.vmdk\n",
  );
  await expect(ui.card("Notifications")).toContainText("Completed");
  await api.call("vm_delete", { vm: "exported" });
  await api.call("volume_delete", { volume: "pulled" });
  await api.call("image_delete", { image: "pulled.raw" });
});

test("an interrupted upload resumes when the same file is chosen", async ({
  page,
  ui,
  api,
  cluster,
  storageState,
}) => {
  const [image, data] = ["resumed.iso", Buffer.alloc(300_000, "resume")];
  await api.call("image_create", {
    body: { name: image, kind: "iso", size_bytes: data.length, sha256: sha256(data) },
  });
  const [origin = ""] = cluster.urls;
  const { cookies } = storageState as { cookies: { name: string; value: string }[] };
  const broken = request(origin + apiUrl("image_upload", { image }), {
    method: "PUT",
    rejectUnauthorized: false,
    headers: {
      Origin: origin,
      Cookie: cookies.map(({ name, value }) => `${name}=${value}`).join("; "),
      "Content-Length": data.length,
    },
  });
  broken.on("error", () => undefined).write(data.subarray(0, 100_000));
  await expect
    .poll(() => api.call("image_upload_get", { image }))
    .toEqual({ received_bytes: 100_000 });
  broken.destroy();

  // The dashboard's first attempt loses its connection too.
  await page.route("**/content?offset=*", (route) => route.abort(), { times: 1 });
  const sent: string[] = [];
  page.on("request", (it) => it.method() === "PUT" && sent.push(new URL(it.url()).search));
  await page.goto("/images");
  await expect(ui.row(image)).toContainText("Interrupted");
  await ui.button("Upload image").click();
  await ui.chooseFile(image, data);
  await ui.submit("Upload");
  await expect(ui.row(image)).toContainText("Ready");
  expect(sent).toEqual(["?offset=100000", "?offset=100000"]);
  await api.call("image_delete", { image });
});
