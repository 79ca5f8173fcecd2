import { PowerIcon, ServerIcon } from "lucide-react";
import { navigate } from "wouter/use-browser-location";
import type { Host, Voting } from "~/api/generated/schema";
import { POLLED, useApi } from "~/api/queries";
import { ObjectList } from "~/components/ObjectList";
import { Page } from "~/components/Page";
import { ActionButton, CreateButton } from "~/components/actions";
import { menuColumn, textColumn } from "~/components/columns";
import { VOTING_LABELS } from "~/format/labels";
import { formatMib } from "~/format/units";
import { ClusterShutdownForm } from "~/forms/cluster-shutdown";
import { JoinTokenCreateForm } from "~/forms/join-token-create";
import { RecoveryKeysForm } from "~/forms/recovery-keys";
import { paths } from "~/paths";
import { Notice } from "~/ui/Notice";
import type { Column } from "~/ui/Table";
import { JoinTokensCard } from "./JoinTokensCard";
import { ShutdownCard } from "./ShutdownCard";
import { hostActions, mainHostAction } from "./host-actions";
import { hostMemoryColumn, hostNameColumn, hostStatusColumn } from "./host-columns";

const columns: Column<Host>[] = [
  { ...hostNameColumn, phoneWidth: "auto" },
  { ...hostStatusColumn, phoneWidth: 124 },
  textColumn("Role", describeRole, 170),
  textColumn("Zone", (host) => host.zone, 100),
  textColumn("CPUs", (host) => host.inventory.cpus, 72),
  { header: "Memory", width: 88, cell: (host) => formatMib(host.inventory.memory) },
  hostMemoryColumn,
  textColumn("Version", (host) => host.version, 110),
  menuColumn((host) => [mainHostAction(host), ...hostActions(host)], "host"),
];

const WITNESS_LABELS: Record<Voting, string> = {
  leads: "Witness, leader",
  votes: "Witness, voting",
  learns: "Witness, non-voting",
};

function describeRole({ witness, voting }: Host) {
  if (witness) return voting ? WITNESS_LABELS[voting] : "Witness";
  return voting && VOTING_LABELS[voting];
}

export function HostsPage() {
  // No event reports a change of the leader or the voters.
  const hosts = useApi("host_list", {}, POLLED);
  const pending = hosts.data?.items.filter((host) => host.phase === "pending");
  return (
    <Page
      title="Hosts"
      description="The servers that form this cluster."
      actions={
        <>
          <ActionButton label="Update cluster" run={() => navigate(paths.update)} />
          <ActionButton
            label="Recovery keys"
            operation="cluster_recovery_keys"
            dialog={<RecoveryKeysForm />}
          />
          <ActionButton
            label="Shut down cluster"
            icon={PowerIcon}
            operation="shutdown_start"
            dialog={<ClusterShutdownForm />}
          />
          <CreateButton
            label="Add host"
            operation="join_token_create"
            dialog={<JoinTokenCreateForm />}
          />
        </>
      }
    >
      <ShutdownCard />
      {pending?.map((host) => (
        <Notice
          key={host.id}
          tone="info"
          title={`${host.name} is asking to join the cluster`}
          action={<ActionButton {...mainHostAction(host)} />}
        >
          {host.inventory.product}
        </Notice>
      ))}
      <ObjectList
        noun="host"
        icon={ServerIcon}
        query={hosts}
        columns={columns}
        empty="This host is still starting."
      />
      <JoinTokensCard />
    </Page>
  );
}
