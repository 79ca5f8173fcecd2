import { Link } from "wouter";
import type { CapacityForecast, ClusterRisk, ClusterRiskKind, Risk } from "~/api/generated/schema";
import { useAllowed, useApi } from "~/api/queries";
import { RISK_LABELS, SLOWLY_POLLED } from "~/api/risks";
import { ListCard } from "~/components/ListCard";
import { QueryView } from "~/components/QueryView";
import { plural, sentence } from "~/format/text";
import { formatBytes } from "~/format/units";
import { paths } from "~/paths";
import { Card } from "~/ui/Card";
import { Status } from "~/ui/Status";
import { type Column, Table } from "~/ui/Table";

export default function RisksCard() {
  const risks = useApi("risk_list", {}, SLOWLY_POLLED);
  const enabled = useAllowed()("capacity_forecast_list");
  const forecasts = useApi("capacity_forecast_list", {}, { ...SLOWLY_POLLED, enabled });
  const seesCluster = useAllowed()("cluster_risk_list");
  const card = (
    <Card title="Risks">
      {seesCluster && <ClusterRisks />}
      <QueryView query={risks}>
        {({ items }) => (
          <Table
            label="Risks"
            rows={count(items)}
            columns={riskColumns}
            empty="No VM is at risk."
          />
        )}
      </QueryView>
    </Card>
  );
  if (!enabled) return card;
  return (
    <div className="columns">
      {card}
      <ListCard
        title="Storage forecast"
        query={forecasts}
        columns={forecastColumns}
        empty="No storage has been measured yet."
      />
    </div>
  );
}

/** The page on which a risk is removed, and a remedy where the API's names a command. */
const REMEDIES: Record<ClusterRiskKind, [href: string, text?: string]> = {
  no_alert_receiver: [paths.settings, "Add a webhook or a mail server."],
  target_beside_pool: [paths.backupsTab("targets")],
  shared_cores: [paths.hosts],
  shared_management_network: [paths.networks],
  wide_access: [paths.users],
};

function ClusterRisks() {
  function item({ kind, message, remedy }: ClusterRisk) {
    // A newer host can report a type that this version lacks.
    const [href, text = sentence(remedy)] = kind in REMEDIES ? REMEDIES[kind] : [];
    return (
      <li key={message}>
        <div className="grow">
          <strong>{sentence(message)}</strong>
          <small>{text}</small>
        </div>
        {href && (
          <Link className="button" href={href}>
            Resolve
          </Link>
        )}
      </li>
    );
  }
  return (
    <QueryView query={useApi("cluster_risk_list", {}, SLOWLY_POLLED)}>
      {({ items }) =>
        items.length > 0 && (
          <ul className="items" aria-label="Risks of the cluster">
            {items.map(item)}
          </ul>
        )
      }
    </QueryView>
  );
}

const count = (risks: Risk[]) =>
  Object.entries(RISK_LABELS).flatMap(([id, label]) => {
    const all = risks.filter(({ kind }) => kind === id);
    const open = all.filter(({ dismissed }) => !dismissed).length;
    return all.length > 0 ? { id, label, open, dismissed: all.length - open } : [];
  });

const riskColumns: Column<ReturnType<typeof count>[number]>[] = [
  { header: "Risk", cell: (it) => <Link href={`${paths.vms}?risk=${it.id}`}>{it.label}</Link> },
  { header: "VMs", kind: "number", width: 80, cell: (it) => String(it.open) },
  { header: "Dismissed", kind: "number", width: 110, cell: (it) => it.dismissed || undefined },
];

const forecastColumns: Column<CapacityForecast>[] = [
  {
    header: "Storage",
    cell: ({ pool, host, name }) => (
      <Link href={pool ? paths.pool(pool) : paths.localStorage(host ?? "")}>
        {pool ? name : `Local storage of ${name}`}
      </Link>
    ),
  },
  { header: "Free", kind: "number", width: 90, cell: (it) => formatBytes(it.free_bytes) },
  { header: "Full in", kind: "number", width: 130, cell: untilFull },
];

function untilFull({ days_until_full: days, growth_bytes_per_day: growth }: CapacityForecast) {
  if (typeof days !== "number") return growth === 0 ? "Not growing" : "Not known yet";
  const text = days > 365 ? "Over a year" : plural(days, "day");
  return days <= 30 ? <Status tone="warning">{text}</Status> : text;
}
