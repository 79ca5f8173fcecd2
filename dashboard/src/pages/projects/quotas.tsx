import type { Project, Quota } from "~/api/generated/schema";
import { formatMib } from "~/format/units";
import { Meter } from "~/ui/Meter";

export interface QuotaKind {
  key: keyof Quota;
  label: string;
  format: (amount: number) => string;
}

export const QUOTAS: QuotaKind[] = [
  { key: "vcpus", label: "vCPUs", format: String },
  { key: "memory_mib", label: "Memory", format: formatMib },
  { key: "storage_mib", label: "Storage", format: formatMib },
  { key: "floating_ips", label: "Floating IPs", format: String },
];

export function describeUsage({ usage, quota }: Project, { key, format }: QuotaKind) {
  const limit = quota[key];
  return limit == null ? format(usage[key]) : `${format(usage[key])} of ${format(limit)}`;
}

export function QuotaStats({ project: { usage, quota } }: { project: Project }) {
  return (
    <div className="stats">
      {QUOTAS.map(({ key, label, format }) => {
        const limit = quota[key];
        return (
          <section key={key} className="card stat" aria-label={label}>
            <span className="muted">{label}</span>
            <span className="muted">
              <strong>{format(usage[key])}</strong> {limit != null && `of ${format(limit)}`}
            </span>
            {limit == null ? (
              <span className="muted">
                {key === "floating_ips" ? "Allocated by administrators" : "No limit"}
              </span>
            ) : (
              <Meter label={`${label} quota`} percent={limit ? (100 * usage[key]) / limit : 100} />
            )}
            {key === "storage_mib" && !!usage.trash_mib && (
              <span className="muted">Plus {format(usage.trash_mib)} in the trash</span>
            )}
          </section>
        );
      })}
    </div>
  );
}
