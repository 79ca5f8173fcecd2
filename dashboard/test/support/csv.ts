import { readFile } from "node:fs/promises";
import type { Ui } from "./ui";

/** Presses "Export CSV" and returns the file's lines. */
export async function exportCsv(ui: Ui) {
  const [download] = await Promise.all([
    ui.page.waitForEvent("download"),
    ui.button("Export CSV").click(),
  ]);
  return (await readFile(await download.path(), "utf8")).trim().split("\r\n");
}
