import type { AuditRecord } from "~/api/generated/schema";
import { humanize } from "~/format/text";
import { formatDateTime } from "~/format/time";
import { Status } from "~/ui/Status";
import { type Column, Table } from "~/ui/Table";
import { OBJECT_KINDS, ObjectLink } from "./ObjectLink";
import { hostColumn, SubjectName } from "./history-columns";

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
  { header: "User", width: 140, phoneWidth: "24%", cell: userCell },
  { header: "Action", kind: "wrap", phoneWidth: "auto", cell: actionCell },
  { header: "Object", phoneWidth: "30%", cell: objectCell },
  { ...hostColumn, width: 100 },
  {
    header: "Outcome",
    width: 150,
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
  { header: "Source", width: 130, cell: ({ from }) => from },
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

/** The caller of a sign-in is anonymous until it succeeds, and its object is the account. */
export function actorOf({ who, action, object, outcome }: AuditRecord) {
  if (who !== "nobody") return who;
  return outcome === "ok" && /^(session|oidc|setup|console)_/.test(action) ? object : "Anonymous";
}

function actionCell({ action, title, at, outcome }: AuditRecord) {
  return (
    <>
      <span title={action}>{title ?? humanize(action)}</span>
      <small className="phone-only">
        {formatDateTime(at)}
        {outcome !== "ok" && `, ${humanize(outcome)}`}
      </small>
    </>
  );
}

function userCell(record: AuditRecord) {
  const { token, token_name } = record;
  const who = actorOf(record);
  return token ? (
    <span title={`API token ${token}`}>
      {who} <span className="muted">({token_name ?? "token"})</span>
    </span>
  ) : (
    who
  );
}

function objectCell({ action, object, subject }: AuditRecord) {
  if (subject) {
    // The object can add a project before the name, and details such as a guest's file after it.
    const [before, ...after] = object.replace(subject.id, subject.name).split(subject.name);
    const isNamed = after.length > 0;
    return (
      <span title={object}>
        {isNamed && before}
        <SubjectName subject={subject} />
        {isNamed ? after.join(subject.name) : !action.endsWith("_power") && `: ${object}`}
      </span>
    );
  }
  const kind = OBJECT_KINDS.find((prefix) => action.startsWith(prefix));
  return kind && /^[0-9a-f-]{36}$/.test(object) ? <ObjectLink kind={kind} id={object} /> : object;
}
