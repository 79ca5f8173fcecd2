// Maps the repository's files to their addresses in the site.
import { posix } from "node:path";

/**
 * The files outside docs/ that the site includes, because the manual sends its readers there.
 * The Makefile takes the entries that contain a slash as the manual's sources.
 */
export const SOURCE_FILES = [
  "./CHANGELOG.md",
  "buildroot-external/README.md",
  "compat/README.md",
  "dashboard/README.md",
  "hostd/dev/README.md",
  "image/base/needs.toml",
  "integrations/packer/template.pkr.hcl",
  "iso/README.md",
  "iso/seed.example.toml",
  "pxe/README.md",
].map((file) => posix.normalize(file));

/** The name under which Eleventy knows one of `SOURCE_FILES`. */
export const templateOf = (file) => `source/${file.replace(/(\.md)?$/, ".md")}`;

/** The path of an Eleventy page in the repository. Generated pages count as part of docs/. */
export function sourceOf({ inputPath }) {
  const template = posix.relative("../docs", inputPath);
  return SOURCE_FILES.find((file) => templateOf(file) === template) ?? `docs/${template}`;
}

/** The address of a file from the site's root, or `undefined` if the site does not include it. */
export function addressOf(file) {
  if (file === "api/openapi.json") return "api/index.html";
  if (SOURCE_FILES.includes(file)) return addressOf(`docs/${templateOf(file)}`);
  if (!file.startsWith("docs/")) return undefined;
  return file
    .slice("docs/".length)
    .replace(/README\.md$/, "index.md")
    .replace(/\.md$/, ".html");
}
