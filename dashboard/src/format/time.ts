const MINUTE = 60_000;
const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;

const relative = new Intl.RelativeTimeFormat("en");
/** Created on first use, because loading the calendar data would delay every page. */
let absolute: Intl.DateTimeFormat | undefined;

export function formatDateTime(at: number) {
  absolute ??= new Intl.DateTimeFormat(undefined, { dateStyle: "medium", timeStyle: "medium" });
  return absolute.format(at);
}

export function formatRelative(at: number, now: number) {
  const distance = Math.abs(at - now);
  if (distance < MINUTE) return "just now";
  if (distance < HOUR) return relative.format(Math.round((at - now) / MINUTE), "minute");
  if (distance < DAY) return relative.format(Math.round((at - now) / HOUR), "hour");
  return relative.format(Math.round((at - now) / DAY), "day");
}

export function formatDuration(ms: number) {
  if (ms < 1000) return `${ms} ms`;
  if (ms < MINUTE) return `${Number((ms / 1000).toFixed(1))} s`;
  if (ms < HOUR) return `${Math.floor(ms / MINUTE)} min ${Math.floor((ms % MINUTE) / 1000)} s`;
  return `${Math.floor(ms / HOUR)} h ${Math.floor((ms % HOUR) / MINUTE)} min`;
}

export function formatUptime(seconds: number) {
  const ms = seconds * 1000;
  if (ms < MINUTE) return "< 1 min";
  if (ms < HOUR) return `${Math.floor(ms / MINUTE)} min`;
  if (ms < DAY) return `${Math.floor(ms / HOUR)} h ${Math.floor((ms % HOUR) / MINUTE)} min`;
  return `${Math.floor(ms / DAY)} d ${Math.floor((ms % DAY) / HOUR)} h`;
}

export function formatHours(hours: number) {
  const [count, unit] = hours % 24 === 0 ? [hours / 24, "day"] : [hours, "hour"];
  return `${count} ${unit}${count === 1 ? "" : "s"}`;
}
