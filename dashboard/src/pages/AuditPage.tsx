import { keepPreviousData } from "@tanstack/react-query";
import { api } from "~/api/client";
import { useApi } from "~/api/queries";
import { actorOf, AuditTable } from "~/components/AuditTable";
import { ExportButton } from "~/components/ExportButton";
import { Page } from "~/components/Page";
import { QueryView } from "~/components/QueryView";
import { allPages, PAGE_SIZE, Pager, usePaging } from "~/components/paging";
import { useUrlState } from "~/hooks/use-url-state";
import { SectionTabs } from "~/shell/SectionTabs";
import { Select } from "~/ui/choice-fields";
import { SearchBox } from "~/ui/text-fields";

const OUTCOMES = { ok: "Succeeded", forbidden: "Forbidden", unauthenticated: "Failed sign-in" };

export function AuditPage() {
  const paging = usePaging();
  const search = paging.filter(useUrlState("q"));
  const outcome = paging.filter(useUrlState("outcome"));
  const input = {
    search: search.value.trim() || undefined,
    filter: outcome.value ? `outcome:${outcome.value}` : undefined,
  };
  const audit = useApi(
    "audit_list",
    { ...input, ...paging.range },
    { placeholderData: keepPreviousData },
  );

  async function exportTable() {
    const records = await allPages((range) => api("audit_list", { ...input, ...range }));
    return [
      [
        "Time",
        "User",
        "Token",
        "Action",
        "Object",
        "As given",
        "Host",
        "Outcome",
        "Count",
        "Source",
      ],
      ...records.map((record) => [
        new Date(record.at).toISOString(),
        ...[actorOf(record), record.token_name, record.title ?? record.action],
        ...[record.subject?.name ?? record.object, record.object, record.subject?.host_name],
        ...[record.outcome, (record.repeats ?? 0) + 1, record.from],
      ]),
    ];
  }

  return (
    <Page title="Audit log" description="Changes, sign-ins and refusals, and where they came from.">
      <SectionTabs current="Audit log" />
      <div className="toolbar">
        <SearchBox label="Search the audit log" {...search} />
        <Select
          aria-label="Filter by outcome"
          none="All outcomes"
          choices={OUTCOMES}
          {...outcome}
        />
        <span className="count" />
        <ExportButton name="audit" table={exportTable} />
      </div>
      <QueryView query={audit}>
        {({ items }) => <AuditTable records={items.slice(0, PAGE_SIZE)} />}
      </QueryView>
      <Pager paging={paging} items={audit.data?.items} />
    </Page>
  );
}
