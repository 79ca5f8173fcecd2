// The preview of a replicated pool with the selected disks.

import { keepPreviousData } from "@tanstack/react-query";
import { useEffect, useState } from "react";
import type { PlannedHost, ReplicationPlan, ReplicationPlanRequest } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { QueryView } from "~/components/QueryView";
import { nameColumn, textColumn } from "~/components/columns";
import { WarningList } from "~/components/notices";
import { plural, sentence } from "~/format/text";
import { formatBytes, formatMib } from "~/format/units";
import { describeCopies, describeTolerance, NETWORK_LABELS } from "~/pages/pools/replication";
import { Card, Properties } from "~/ui/Card";
import { type Column, Table } from "~/ui/Table";
import { toChoices } from "./pool-disk-choice";
import type { DiskSelection } from "./pool-disk-picker";

/** Each plan queries all hosts, so the request waits for a pause in the user's input. */
const SETTLE_MS = 300;

const columns: Column<PlannedHost>[] = [
  { ...nameColumn, header: "Host" },
  textColumn("Disks", (host) => host.disks),
  textColumn("Raw capacity", (host) => formatBytes(host.raw_bytes)),
  textColumn("Memory taken", (host) => formatMib(host.memory_mib)),
];

/** `footer` has the props of the dialog: a disabled button and its reason, or the plan in brief. */
export function usePlan(disks: DiskSelection, disk_memory_mib?: number | null) {
  const { chosen, isLoading } = disks;
  // A plan erases nothing, so the user can see it before consenting.
  const keys = chosen.map(({ key }) => key);
  const body: ReplicationPlanRequest = { disks: toChoices(chosen, keys), disk_memory_mib };
  const wanted = isLoading || chosen.length === 0 ? "" : JSON.stringify(body);
  const [asked, setAsked] = useState("");
  useEffect(() => {
    const timer = setTimeout(() => setAsked(wanted), SETTLE_MS);
    return () => clearTimeout(timer);
  }, [wanted]);

  const query = useApi(
    "pool_plan",
    { body: asked ? (JSON.parse(asked) as ReplicationPlanRequest) : {} },
    { enabled: !!asked, staleTime: 0, placeholderData: keepPreviousData },
  );
  const isCurrent = asked === wanted && !query.isFetching;
  const whyNot = disks.whyNot ?? (isCurrent ? query.error?.message : "Calculating the plan…");
  const summary = whyNot ?? (query.data && summarize(query.data));
  return { query: wanted ? query : undefined, footer: { whyNot, summary } };
}

function summarize({ usable_bytes, hosts, warnings }: ReplicationPlan) {
  const memory = hosts.reduce((sum, host) => sum + host.memory_mib, 0);
  return [
    `About ${formatBytes(usable_bytes)} usable on ${plural(hosts.length, "host")}`,
    `${formatMib(memory)} of memory`,
    ...(warnings.length > 0 ? [plural(warnings.length, "warning")] : []),
  ].join(" · ");
}

export function PlanView({ query }: ReturnType<typeof usePlan>) {
  if (!query) return null;
  return (
    <QueryView query={query}>
      {(plan) => (
        <>
          <WarningList title="Before you continue" items={plan.warnings.map(sentence)} />
          <Card title="Plan" description={`Adds ${plural(plan.disks.length, "disk")}.`}>
            <Properties
              values={{
                "Usable space": `About ${formatBytes(plan.usable_bytes)}`,
                "Failures tolerated": describeTolerance(plan),
                Redundancy: describeCopies(plan),
                Network: NETWORK_LABELS[plan.network],
              }}
            />
            <Table label="Hosts in the plan" rows={plan.hosts} columns={columns} inDialog />
          </Card>
        </>
      )}
    </QueryView>
  );
}
