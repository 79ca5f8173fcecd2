// The state of a pool: in brief, and in full for a replicated pool.

import type { Pool, Replication } from "~/api/generated/schema";
import { PhaseStatus } from "~/components/PhaseStatus";
import { humanize, sentence } from "~/format/text";
import { formatBytes } from "~/format/units";
import { Card, Properties } from "~/ui/Card";
import { ProgressBar } from "~/ui/Meter";
import { Notice } from "~/ui/Notice";
import { Status } from "~/ui/Status";
import { describeCopies, describeTolerance, HEALTH_TONES, NETWORK_LABELS } from "./replication";

/** A replicated pool's health, unless its phase says more. */
export function poolHealth({ phase, replication }: Pool) {
  const health = replication?.health;
  return phase === "ready" || (phase === "failed" && health !== "healthy") ? health : undefined;
}

export function PoolStatus({ pool }: { pool: Pool }) {
  if ("lvm_thin" in pool.kind && pool.unreachable_hosts?.length)
    return <PhaseStatus phase="unreachable" />;
  const health = poolHealth(pool);
  if (!health && pool.phase === "ready" && !pool.volumes && pool.separate_vm_states)
    return <Status tone="info">Has VM state</Status>;
  if (!health) return <PhaseStatus phase={pool.phase} />;
  return <Status tone={HEALTH_TONES[health]}>{humanize(health)}</Status>;
}

export function PoolProblems({ replication }: { replication: Replication }) {
  return replication.problems.map(({ severity, message, hint }) => (
    <Notice
      key={message}
      tone={severity === "critical" ? "danger" : "warning"}
      title={sentence(message)}
    >
      {sentence(hint)}
    </Notice>
  ));
}

export function HealthCard({ replication }: { replication: Replication }) {
  const { health, summary, rebuild, network } = replication;
  return (
    <Card title="Health">
      <Properties
        values={{
          State: (
            <>
              <Status tone={HEALTH_TONES[health]}>{humanize(health)}</Status>
              <small>{sentence(summary)}</small>
            </>
          ),
          Rebuild: rebuild && (
            <>
              <ProgressBar label="Rebuild" percent={rebuild.progress} />
              <small>About {formatBytes(rebuild.remaining_bytes)} left to copy</small>
            </>
          ),
          "Failures tolerated now": describeTolerance(replication),
          Redundancy: describeCopies(replication),
          Network: NETWORK_LABELS[network],
        }}
      />
    </Card>
  );
}
