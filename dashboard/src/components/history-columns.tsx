// The columns that tasks, audit records and timeline entries share.

import { Link } from "wouter";
import type { HistorySubject } from "~/api/generated/schema";
import { useNames } from "~/api/queries";
import type { Column } from "~/ui/Table";
import { OBJECT_KINDS, type ObjectKind, objectPath } from "./ObjectLink";

export const hostColumn: Column<{ subject?: HistorySubject | null }> = {
  header: "Host",
  width: 120,
  cell: ({ subject }) => subject?.host_name,
};

export const userColumn: Column<{ user?: string | null }> = {
  header: "User",
  width: 150,
  cell: ({ user }) => user,
};

/** The name that the object had at the time, as a link while the object exists. */
export function SubjectName({ subject }: { subject: HistorySubject }) {
  const site = /^site-(?:in|out)-([\da-f-]{36})$/.exec(subject.name)?.[1];
  if (site && subject.kind === "backup_target") return <SiteRepository site={site} />;
  const kind = OBJECT_KINDS.find((known) => known === subject.kind);
  return kind ? <SubjectLink {...subject} kind={kind} /> : subject.name;
}

/** The backup target that holds a site's recovery points has a generated name. */
function SiteRepository({ site }: { site: string }) {
  return `Replication with ${useNames("site_list").get(site) ?? "another site"}`;
}

function SubjectLink({ kind, id, name }: { kind: ObjectKind; id: string; name: string }) {
  const current = useNames(`${kind}_list`).get(id);
  return current ? <Link href={objectPath(kind, id, current)}>{name}</Link> : <span>{name}</span>;
}
