import type { AuditRecord } from "~/api/generated/schema";
import { humanize } from "~/format/text";
import { formatDateTime } from "~/format/time";
import { Status } from "~/ui/Status";
import { type Column, Table } from "~/ui/Table";
import { OBJECT_KINDS, ObjectLink } from "./ObjectLink";

const columns: Column<AuditRecord>[] = [
  {
    header: "Time",
    width: 210,
    cell: ({ at, request_id }) => (
      <span className="muted" title={`Request ${request_id}`}>
        {formatDateTime(at)}
      </span>
    ),
  },
  { header: "User", width: 170, cell: userCell },
  { header: "Action", cell: ({ action }) => <code>{action}</code> },
  { header: "Object", cell: objectCell },
  {
    header: "Outcome",
    width: 160,
    cell: ({ outcome, repeats }) =>
      outcome === "ok" ? (
        <Status tone="success">Succeeded</Status>
      ) : (
        <Status tone="danger">
          {humanize(outcome)}
          {repeats ? ` ×${repeats + 1}` : ""}
        </Status>
      ),
  },
  { header: "Source", width: 150, cell: ({ from }) => from },
];

export function AuditTable({ records }: { records: AuditRecord[] }) {
  return (
    <Table
      label="Audit log"
      rows={records}
      columns={columns}
      rowKey={(record) => record.id}
      empty="No entries to show."
    />
  );
}

function userCell({ who, token, token_name }: AuditRecord) {
  return token ? (
    <span title={`API token ${token}`}>
      {who} <span className="muted">({token_name ?? "token"})</span>
    </span>
  ) : (
    who
  );
}

function objectCell({ action, object }: AuditRecord) {
  const kind = OBJECT_KINDS.find((prefix) => action.startsWith(prefix));
  return kind && /^[0-9a-f-]{36}$/.test(object) ? <ObjectLink kind={kind} id={object} /> : object;
}
