import { keepPreviousData } from "@tanstack/react-query";
import { useMemo } from "react";
import { api } from "~/api/client";
import { useApi, useItems } from "~/api/queries";
import { useUrlState } from "~/hooks/use-url-state";
import { namedChoices, Select } from "~/ui/choice-fields";
import { SearchBox } from "~/ui/text-fields";
import { ExportButton } from "./ExportButton";
import { QueryView } from "./QueryView";
import { TimelineTable } from "./TimelineTable";
import { allPages, PAGE_SIZE, Pager, usePaging } from "./paging";

const HOUR_MS = 3_600_000;
const REFRESH_MS = 3000;
const CATEGORIES = { action: "Actions", event: "Events", alert: "Alerts" };
const SEVERITIES = { critical: "Critical", warning: "Warning", info: "Information" };
/** By number of hours. */
const PERIODS = { 1: "Last hour", 24: "Last 24 hours", 168: "Last 7 days", 720: "Last 30 days" };

/** The timeline of a VM or a host, or by default of everything that the user can see. */
export function Timeline({ vm, host }: { vm?: string; host?: string }) {
  const paging = usePaging();
  const search = paging.filter(useUrlState("q"));
  const category = paging.filter(useUrlState("category"));
  const severity = paging.filter(useUrlState("severity"));
  const period = paging.filter(useUrlState("hours"));
  const chosenHost = paging.filter(useUrlState("host"));
  const hosts = useItems("host_list");

  const since = useMemo(() => {
    const hours = parseInt(period.value);
    return hours > 0 ? Math.max(0, Date.now() - hours * HOUR_MS) : undefined;
  }, [period.value]);
  const conditions = Object.entries({ category, severity }).filter(([, { value }]) => value);
  const hostId = host ?? chosenHost.value;
  const operation = vm ? "vm_timeline_list" : hostId ? "host_timeline_list" : "timeline_list";
  const input = {
    ...((vm ? { vm } : hostId ? { host: hostId } : {}) as object as { vm: string; host: string }),
    search: search.value.trim() || undefined,
    filter: conditions.map(([field, { value }]) => `${field}:${value}`).join() || undefined,
    since,
  };
  const query = useApi(
    operation,
    { ...input, ...paging.range },
    { placeholderData: keepPreviousData, refetchInterval: REFRESH_MS, staleTime: 0 },
  );

  async function exportTable() {
    const entries = await allPages((range) => api(operation, { ...input, ...range }));
    return [
      ["Time", "Category", "Severity", "What happened", "Object", "Host", "User", "Details"],
      ...entries.map(({ at, category, severity, title, subject, user, message }) => [
        new Date(at).toISOString(),
        ...[category, severity, title, subject?.name, subject?.host_name, user, message],
      ]),
    ];
  }

  return (
    <>
      <div className="toolbar">
        <SearchBox label="Search the timeline" {...search} />
        <Select aria-label="Filter by type" none="All types" choices={CATEGORIES} {...category} />
        <Select
          aria-label="Filter by severity"
          none="All levels"
          choices={SEVERITIES}
          {...severity}
        />
        {!vm && !host && hosts.length > 0 && (
          <Select
            aria-label="Filter by host"
            none="All hosts"
            choices={namedChoices(hosts)}
            {...chosenHost}
          />
        )}
        <Select aria-label="Filter by time" none="Any time" choices={PERIODS} {...period} />
        <span className="count" />
        <ExportButton name="timeline" table={exportTable} />
      </div>
      <QueryView query={query}>
        {({ items }) => <TimelineTable entries={items.slice(0, PAGE_SIZE)} />}
      </QueryView>
      <Pager paging={paging} items={query.data?.items} />
    </>
  );
}
