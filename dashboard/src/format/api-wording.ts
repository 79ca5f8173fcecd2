// The API words its messages for all clients. These rules adapt them to a user without a terminal.

import { formatBytes } from "./units";

const FIELD_PATH = /^(?:invalid value for `([\w.[\]]+)`: |`([\w.[\]]+)` (?=must be |can have ))/;
const NUMBER = /-?\b\d+\b/g;

/** Splits a message about one field of a request into the field's key and its problem. */
export function splitFieldProblem(message: string) {
  const match = FIELD_PATH.exec(message);
  const key = (match?.[1] ?? match?.[2])
    ?.replace(/\[\d+]/g, "")
    .split(".")
    .at(-1);
  return match && key ? { key, problem: message.slice(match[0].length) } : undefined;
}

/** Converts a range to the unit of a field that shows `scale` of the API's units as one. */
export function inFieldUnits(problem: string, scale: number) {
  const [, least, most] = /^must be (-?\d+) to (-?\d+)/.exec(problem) ?? [];
  const show = (bound?: string) => Number((Number(bound) / scale).toFixed(3));
  return most ? `must be ${show(least)} to ${show(most)}` : problem;
}

/** `label` turns the key of a field or flag into words. */
export function inScreenWords(message: string, label: (key: string) => string) {
  const field = splitFieldProblem(message);
  if (field?.key.endsWith("_bytes"))
    return `${label(field.key.slice(0, -6))} ${field.problem.replace(NUMBER, (it) => formatBytes(Number(it)))}`;
  if (field) return `${label(field.key)}: ${field.problem}`;
  return message
    .split("; ")
    .filter((clause) => !isLookup(clause))
    .join("; ")
    .replace(/,? (?:or|and) (?:run|use|by|in) `lqx [^`]*`(?=;|$)/g, "")
    .replace(/,? (?:with|using) `lqx ([^`]*)`/g, (all, command: string) =>
      ONLY_IN_CLI.test(command) ? all : "",
    )
    .replace(/ and is now at revision \d+/, " in the meantime")
    .replace(/ \(`[^`]*` in the API\)/g, "")
    .replace(/\bomit `(\w+)`/g, (_, key: string) => `leave “${label(key)}” empty`)
    .replace(/`--([a-z-]+) (on|off)`/g, "$1 `$2`")
    .replaceAll("`--vm`", "the VM selection")
    .replace(
      /`--([a-z-]+)`/g,
      (_, flag: string) => `the option “${label(flag.replaceAll("-", "_"))}”`,
    );
}

/** Advice needs its command if the dashboard lacks the action. */
const ONLY_IN_CLI = /^(cluster (re|cert)|vm (nic limit|dump)|host (network set|join)|login)/;

/** A clause that only says which command or route shows something. */
const isLookup = (clause: string) =>
  /^(see|check|read) `lqx [^`]*`$|^`(lqx|GET) [^`]*` (shows|lists|reports|names)\b|^see \/api\//.test(
    clause,
  );
