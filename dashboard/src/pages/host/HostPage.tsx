import { lazy } from "react";
import type { Subject } from "~/api/availability";
import type { StayingVm } from "~/api/generated/schema";
import { POLLED } from "~/api/queries";
import { Page } from "~/components/Page";
import { hostPhase, PhaseStatus } from "~/components/PhaseStatus";
import { QueryView } from "~/components/QueryView";
import { Tabs } from "~/components/Tabs";
import { Timeline } from "~/components/Timeline";
import { ActionButton, ActionMenu } from "~/components/actions";
import { ConditionNotice, WarningList } from "~/components/notices";
import { plural, sentence } from "~/format/text";
import { usePageObject } from "~/hooks/use-page-object";
import { hostActions, mainHostAction, retryEvacuationAction } from "~/pages/hosts/host-actions";
import { paths } from "~/paths";
import { Notice } from "~/ui/Notice";
import { HostDisks } from "./HostDisks";
import { HostLogs } from "./HostLogs";
import { HostNetworking } from "./HostNetworking";
import { HostSummary } from "./HostSummary";
import { HostSystem } from "./HostSystem";

const HistoryCharts = lazy(() => import("~/components/HistoryCharts"));
const HostHealth = lazy(() => import("./HostHealth"));

export function HostPage({ id, tab }: { id: string; tab?: string }) {
  // No event reports a change of the leader or the voters.
  const query = usePageObject("host", id, POLLED);
  const host = query.data;
  const subject: Subject = { kind: "host", id };
  return (
    <Page
      title={host?.name ?? "Host"}
      parent={{ label: "Hosts", href: paths.hosts }}
      status={host && <PhaseStatus phase={hostPhase(host)} />}
      actions={
        host && (
          <>
            {!!host.maintenance?.staying.length && (
              <ActionButton subject={subject} {...retryEvacuationAction(host)} />
            )}
            <ActionButton subject={subject} {...mainHostAction(host)} />
            <ActionMenu name={host.name} subject={subject} actions={() => hostActions(host)} />
          </>
        )
      }
    >
      <QueryView query={query}>
        {(host) => (
          <>
            <ConditionNotice condition={host.condition} />
            {host.maintenance && <Evacuation remaining={host.maintenance.staying} />}
            <Tabs
              current={tab}
              href={(name) => paths.host(id, name)}
              tabs={{
                summary: <HostSummary host={host} />,
                // The API knows nothing more about a host that waits for approval.
                ...(host.phase !== "pending" && {
                  network: <HostNetworking host={host} />,
                  disks: <HostDisks host={host} />,
                  health: <HostHealth host={host} />,
                  system: <HostSystem host={host} />,
                  charts: <HistoryCharts kind="host" id={host.id} />,
                  events: <Timeline host={host.id} />,
                  logs: <HostLogs host={host} />,
                }),
              }}
            />
          </>
        )}
      </QueryView>
    </Page>
  );
}

function Evacuation({ remaining }: { remaining: StayingVm[] }) {
  if (remaining.length === 0)
    return <Notice tone="success" title="The host is evacuated and can be powered off." />;
  return (
    <WarningList
      title={`${plural(remaining.length, "VM")} not yet evacuated`}
      items={remaining.map(
        ({ name, condition }) =>
          `${name}: ${sentence(condition.cause)} ${sentence(condition.next)}`,
      )}
    />
  );
}
