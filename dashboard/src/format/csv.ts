export type CsvValue = string | number | null | undefined;

/** RFC 4180 with a byte order mark, without which Excel misreads UTF-8. */
export function toCsv(rows: CsvValue[][]) {
  return `\uFEFF${rows.map((row) => `${row.map(cell).join(",")}\r\n`).join("")}`;
}

/**
 * An apostrophe keeps a spreadsheet from running text as a formula. In some locales, a semicolon or
 * a line break starts another cell even inside quotes.
 */
function cell(value: CsvValue) {
  if (typeof value !== "string") return String(value ?? "");
  const inert = value.replace(/(^|[;\t\r\n])(?=[\s"]*[=+\-@])/g, "$1'");
  return `"${inert.replaceAll('"', '""')}"`;
}
