// Generates the API types, the endpoint table and some bounds from api/openapi.json.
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
const { Name, ScsiAddress } = document.components.schemas;
const range = ({ minimum, maximum }) => JSON.stringify({ min: minimum, max: maximum });
const bounds = `export const NAME_LENGTH_MAX = ${Name.maxLength};
export const SCSI_CONTROLLERS = ${range(ScsiAddress.properties.controller)};
export const SCSI_TARGETS = ${range(ScsiAddress.properties.target)};
`;
const types = await openapiTS(document, {
  rootTypes: true,
  rootTypesNoSchemaPrefix: true,
  defaultNonNullable: false,
});

await mkdir(OUTPUT, { recursive: true });
await writeFile(`${OUTPUT}/schema.ts`, astToString(types));
await writeFile(`${OUTPUT}/bounds.ts`, bounds);
await writeFile(
  `${OUTPUT}/endpoints.ts`,
  `export const endpoints = ${JSON.stringify(endpoints, null, 2)};\n`,
);
