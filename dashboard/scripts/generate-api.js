// Generates the API types, the endpoint table and some bounds from api/openapi.json,
// and the kinds of alerts from the manual.
import { mkdir, readFile, writeFile } from "node:fs/promises";
import openapiTS, { astToString } from "openapi-typescript";

const OUTPUT = "src/api/generated";
const document = JSON.parse(await readFile("../api/openapi.json", "utf8"));

const endpoints = {};
for (const [path, methods] of Object.entries(document.paths)) {
  for (const [method, { operationId, parameters = [] }] of Object.entries(methods)) {
    const replicated = parameters.some(({ name }) => name === "at_least");
    const idempotent = parameters.some(({ name }) => name === "Idempotency-Key");
    endpoints[operationId] = { method: method.toUpperCase(), path, replicated, idempotent };
  }
}
// `vm_setting_list` supplies the other bounds of settings.
const { DryRun, Name, ScsiAddress, TrashEmpty } = document.components.schemas;
const range = ({ minimum, maximum }) => JSON.stringify({ min: minimum, max: maximum });
const bounds = `export const NAME_LENGTH_MAX = ${Name.maxLength};
export const DRY_RUN_REQUESTS_MAX = ${DryRun.properties.requests.maxItems};
export const PURGE_MAX = ${TrashEmpty.properties.entries.maxItems};
export const SCSI_CONTROLLERS = ${range(ScsiAddress.properties.controller)};
export const SCSI_TARGETS = ${range(ScsiAddress.properties.target)};
`;
// The API does not list the kinds. A test of hostd checks that it knows all in this table.
const reference = await readFile("../docs/reference/alerts.md", "utf8");
const kindCells = reference.split("\n## ")[1].match(/^\| `[^|]*/gm);
const kinds = kindCells.flatMap((cell) => cell.match(/(?<=`)\w+(?=`)/g) ?? []).sort();
const types = await openapiTS(document, {
  rootTypes: true,
  rootTypesNoSchemaPrefix: true,
  defaultNonNullable: false,
});

await mkdir(OUTPUT, { recursive: true });
await writeFile(`${OUTPUT}/schema.ts`, astToString(types));
await writeFile(`${OUTPUT}/bounds.ts`, bounds);
await writeFile(`${OUTPUT}/alerts.ts`, `export const ALERT_KINDS = ${JSON.stringify(kinds)};\n`);
await writeFile(
  `${OUTPUT}/endpoints.ts`,
  `export const endpoints = ${JSON.stringify(endpoints, null, 2)};\n`,
);
