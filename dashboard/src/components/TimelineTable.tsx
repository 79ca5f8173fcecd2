import type { TimelineEntry } from "~/api/generated/schema";
import { humanize, sentence } from "~/format/text";
import { formatDateTime } from "~/format/time";
import { Status, type Tone } from "~/ui/Status";
import { type Column, Table } from "~/ui/Table";
import { hostColumn, SubjectName, userColumn } from "./history-columns";

const TONES: Record<string, Tone> = { critical: "danger", warning: "warning" };

const columns: Column<TimelineEntry>[] = [
  {
    header: "Time",
    width: 210,
    cell: ({ at }) => <span className="muted">{formatDateTime(at)}</span>,
  },
  { header: "What happened", kind: "wrap", phoneWidth: "auto", cell: describe },
  {
    header: "Object",
    width: "18%",
    phoneWidth: "32%",
    cell: ({ subject }) => subject && <SubjectName subject={subject} />,
  },
  hostColumn,
  userColumn,
];

export function TimelineTable({ entries }: { entries: TimelineEntry[] }) {
  return <Table label="Timeline" rows={entries} columns={columns} empty="No entries to show." />;
}

function describe({ at, title, message, severity, category, user }: TimelineEntry) {
  return (
    <Status tone={TONES[severity] ?? (category === "action" ? "info" : "neutral")}>
      <span>
        {severity in TONES && <span className="visually-hidden">{humanize(severity)}: </span>}
        <span>{title}</span>
        {message && <small>{category === "action" ? message : sentence(message)}</small>}
        <small className="phone-only">
          {formatDateTime(at)}
          {user && `, ${user}`}
        </small>
      </span>
    </Status>
  );
}
