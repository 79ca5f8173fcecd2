// Descriptions of backup schedules.

import type { BackupRetention, BackupScheduleSpec, Weekday } from "~/api/generated/schema";
import { humanize, plural } from "./text";
import { variantName } from "./variants";

export const WEEKDAYS: Weekday[] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];

export const formatClock = (hour: number, minute: number) =>
  [hour, minute].map((part) => String(part).padStart(2, "0")).join(":");

export function describeTiming(
  spec: Pick<BackupScheduleSpec, "timing" | "time_zone" | "utc_offset_minutes">,
) {
  const { timing, time_zone, utc_offset_minutes: offset = 0 } = spec;
  if ("interval" in timing) {
    const { minutes } = timing.interval;
    return `Every ${minutes % 60 ? plural(minutes, "minute") : plural(minutes / 60, "hour")}`;
  }
  if (!("daily" in timing)) return variantName(timing);
  const { hour, minute, weekdays = [] } = timing.daily;
  const distance = formatClock(Math.floor(Math.abs(offset) / 60), Math.abs(offset) % 60);
  const zone = time_zone ?? (offset === 0 ? "UTC" : `UTC${offset < 0 ? "-" : "+"}${distance}`);
  return `${weekdays.map(humanize).join(", ") || "Daily"} at ${formatClock(hour, minute)} ${zone}`;
}

export function describeRetention(retention: BackupRetention = {}) {
  const { keep_last, keep_daily, keep_weekly, keep_monthly } = retention;
  const rules = [
    keep_last && `${keep_last} newest`,
    keep_daily && `${keep_daily} daily`,
    keep_weekly && `${keep_weekly} weekly`,
    keep_monthly && `${keep_monthly} monthly`,
  ];
  return rules.filter(Boolean).join(", ") || "All";
}
