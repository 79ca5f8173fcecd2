import { useState } from "react";
import { Link } from "wouter";
import { POLLED, useApi } from "~/api/queries";
import { TimelineTable } from "~/components/TimelineTable";
import { paths } from "~/paths";
import { Card } from "~/ui/Card";

const DAY_MS = 86_400_000;
const SHOWN_MAX = 6;

/** Failovers, crashes and failed tasks, which remain after their alerts have been resolved. */
export function RecentProblems() {
  const [since] = useState(() => Date.now() - DAY_MS);
  const input = (severity: string) => ({
    since,
    limit: SHOWN_MAX,
    filter: `category:event,severity:${severity}`,
  });
  const entries = [
    ...(useApi("timeline_list", input("critical"), POLLED).data?.items ?? []),
    ...(useApi("timeline_list", input("warning"), POLLED).data?.items ?? []),
  ];
  if (entries.length === 0) return null;
  return (
    <Card
      title="Recent problems"
      actions={
        <Link className="muted" href={paths.timeline}>
          View timeline
        </Link>
      }
    >
      <TimelineTable
        entries={entries.sort((a, b) => b.revision - a.revision).slice(0, SHOWN_MAX)}
      />
    </Card>
  );
}
