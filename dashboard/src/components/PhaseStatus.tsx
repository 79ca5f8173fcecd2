import type { Host, Vm } from "~/api/generated/schema";
import { humanize } from "~/format/text";
import { Status, type Tone } from "~/ui/Status";

const TONES: Record<string, Tone> = {
  running: "success",
  ready: "success",
  up: "success",
  done: "success",
  rolled_back: "neutral",
  halted: "danger",
  stopped: "neutral",
  suspended: "neutral",
  paused: "warning",
  pending: "warning",
  maintenance: "warning",
  degraded: "warning",
  interrupted: "warning",
  failed: "danger",
  damaged: "danger",
  unreachable: "danger",
};

/** A lifecycle phase. Phases without a tone of their own are transitions. */
export function PhaseStatus({ phase }: { phase: string }) {
  return <Status tone={TONES[phase] ?? "info"}>{humanize(phase)}</Status>;
}

export const vmPhase = (vm: Vm) => (vm.migration_task ? "migrating" : vm.phase);

export function hostPhase(host: Host) {
  if (host.phase === "silent") return "unreachable";
  return host.maintenance ? "maintenance" : host.phase;
}
