import { useMemo } from "react";
import type { RiskKind } from "./generated/schema";
import { useApi } from "./queries";

export const RISK_LABELS: Record<RiskKind, string> = {
  no_backup: "No recent backup",
  no_ha: "No HA",
  old_snapshots: "Old snapshots",
  large_snapshots: "Large snapshots",
  no_agent: "No guest agent",
  pending_changes: "Pending changes",
  plain_disk: "Unencrypted disks",
  storage_access: "Access to the hosts' storage",
};

/** Risks also arise from the passing of time, which sends no event. */
export const SLOWLY_POLLED = { refetchInterval: 60_000, staleTime: 0 };

/** The risks of one type, by VM. Nothing is requested without a type. */
export function useRisksByVm(kind: string, dismissed: boolean) {
  const query = useApi("risk_list", {}, { ...SLOWLY_POLLED, enabled: !!kind });
  const all = query.data?.items;
  const byVm = useMemo(() => {
    const risks = all?.filter((it) => it.kind === kind && it.dismissed === dismissed);
    return new Map(risks?.map((it) => [it.vm, it]));
  }, [all, kind, dismissed]);
  return { query, byVm };
}
