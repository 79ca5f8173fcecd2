import { inScreenWords } from "./api-wording";

const ACRONYMS = /\b(vm|nic|pci|iso|ova|nfs|api|lvm|vpn|ip|tpm|ca|mac|mtu|vlan)\b/g;

const capitalize = (text: string) => text.charAt(0).toUpperCase() + text.slice(1);

/** The API puts names between backticks. */
export const withQuotes = (text: string) => text.replace(/`([^`]*)`/g, "“$1”");

/** Turns an API message into a sentence. */
export function sentence(message: string) {
  // An action is named as in the role editor.
  const named = message.replace(/`(\w+)`(?= action)/, (_, name: string) => `“${humanize(name)}”`);
  const text = withQuotes(capitalize(inScreenWords(named, humanize)));
  return /(^|[.!?])$/.test(text) ? text : `${text}.`;
}

/** Turns an identifier such as `vm_nic_add` into "VM NIC add". */
export function humanize(identifier: string) {
  return capitalize(
    identifier.replaceAll("_", " ").replace(ACRONYMS, (word) => word.toUpperCase()),
  );
}

export function plural(count: number, noun: string) {
  return `${count.toLocaleString("en")} ${noun}${count === 1 ? "" : "s"}`;
}

/** Such as "a, b and 3 more". */
export function shortList(items: string[], max: number) {
  const shown = items.slice(0, max).join(", ");
  return items.length > max ? `${shown} and ${items.length - max} more` : shown;
}

/** Names and tags are equal if they differ only in case. Keeps the first spelling of each. */
export function distinctNames(names: string[]) {
  const spellings = new Map<string, string>();
  for (const name of new Set(names))
    if (!spellings.has(name.toLowerCase())) spellings.set(name.toLowerCase(), name);
  return [...spellings.values()].sort();
}

export function splitList(text: string) {
  return text
    .split(/[,\n]/)
    .map((item) => item.trim())
    .filter(Boolean);
}

/** Returns a test for whether a text contains every word of the search, ignoring case. */
export function searchMatcher(search: string) {
  const words = search.toLowerCase().split(/\s+/);
  return (text: string) => words.every((word) => text.toLowerCase().includes(word));
}

/** Derives a valid object name from a file name or a name on another platform. */
export function toObjectName(text: string) {
  return text
    .replace(/[^\p{L}\p{N} \-_.()+@]/gu, "-")
    .replace(/^[^\p{L}\p{N}]+/u, "")
    .slice(0, 63)
    .replace(/[^\p{L}\p{N})+]+$/u, "");
}

/** `name`, or else the first of `name-2`, `name-3` and so on that no object uses. */
export const freeName = (name: string, objects: { name: string }[]) =>
  firstFree((index) => (index > 0 ? `${name.slice(0, 58)}-${index + 1}` : name), objects);

/** The first of `VM-disk0`, `VM-disk1` and so on that no volume uses. */
export const freeDiskName = (vm: string, volumes: { name: string }[]) =>
  firstFree((index) => `${vm.slice(0, 55)}-disk${index}`, volumes);

function firstFree(candidate: (index: number) => string, objects: { name: string }[]) {
  const used = new Set(objects.map(({ name }) => name.toLowerCase()));
  for (let index = 0; ; index++) {
    const name = candidate(index);
    if (!used.has(name.toLowerCase())) return name;
  }
}
