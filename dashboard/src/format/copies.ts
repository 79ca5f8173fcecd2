// The progress of disk copies, for imported VMs and for volumes.

import type { ImportProgress, Volume } from "~/api/generated/schema";
import { formatUptime } from "./time";
import { formatBytes, formatRate, MIB } from "./units";

/** Rounds down, so that only a complete copy shows 100. */
export const copiedPercent = ({ copied_bytes, total_bytes }: ImportProgress) =>
  total_bytes > 0 ? Math.floor((100 * copied_bytes) / total_bytes) : 0;

export function describeCopy(progress: ImportProgress) {
  const { total_bytes, bytes_per_second: rate, eta_seconds: eta } = progress;
  return [
    `${copiedPercent(progress)}% of ${formatBytes(total_bytes)}`,
    rate != null && formatRate(rate),
    eta != null && `${formatUptime(eta)} left`,
  ]
    .filter(Boolean)
    .join(", ");
}

export function totalProgress(vms: { progress: ImportProgress }[]): ImportProgress {
  return {
    copied_bytes: vms.reduce((sum, { progress }) => sum + progress.copied_bytes, 0),
    total_bytes: vms.reduce((sum, { progress }) => sum + progress.total_bytes, 0),
  };
}

/** Undefined unless part of the volume is still at its source. */
export function volumeProgress({
  copy,
  size,
  condition,
}: Pick<Volume, "copy" | "size" | "condition">): ImportProgress | undefined {
  if (!copy) return undefined;
  const { copied_bytes, bytes_per_second, halted } = copy;
  const total_bytes = size * MIB;
  // The last reported rate says nothing about a copy that has a problem.
  if (halted || condition || bytes_per_second === 0) return { copied_bytes, total_bytes };
  const eta_seconds = Math.ceil((total_bytes - copied_bytes) / bytes_per_second);
  return { copied_bytes, total_bytes, bytes_per_second, eta_seconds };
}
