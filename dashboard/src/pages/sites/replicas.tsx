import { ArchiveRestoreIcon, HistoryIcon, LifeBuoyIcon } from "lucide-react";
import { api } from "~/api/client";
import type { RecoveryPlan, RecoveryPoint, Replica } from "~/api/generated/schema";
import { useAllowed, useApi, useClusterName } from "~/api/queries";
import { cannotRecover, SITE_POLLED } from "~/api/sites";
import { ObjectList } from "~/components/ObjectList";
import { QueryView } from "~/components/QueryView";
import { type Action, ActionButton } from "~/components/actions";
import { controlColumn, menuColumn, nameColumn, textColumn } from "~/components/columns";
import { SubjectName } from "~/components/history-columns";
import { track } from "~/components/track";
import { humanize, sentence } from "~/format/text";
import { formatDateTime, formatUptime } from "~/format/time";
import { formatBytes } from "~/format/units";
import { BackupRestoreForm } from "~/forms/backup-restore";
import { replicationActions } from "~/forms/replica-change";
import { browseAction } from "~/pages/backups/browse-action";
import { InfoDialog, openDialog } from "~/ui/Dialog";
import { Status, type Tone } from "~/ui/Status";
import { type Column, Table } from "~/ui/Table";
import { UnsupportedCard } from "./UnsupportedCard";

const listColumn = (
  header: string,
  names: (replica: Replica) => string[] | null | undefined,
): Column<Replica> => ({
  ...textColumn(header, (replica: Replica) => [...new Set(names(replica))].join(", ") || null, 100),
  kind: "wrap",
});

const columns = (plans: RecoveryPlan[]): Column<Replica>[] => [
  {
    ...nameColumn,
    phoneWidth: "auto",
    cell: ({ vm, name }) => <SubjectName subject={{ kind: "vm", id: vm, name }} />,
  },
  { header: "In use at", cell: (replica) => <Place {...replica} /> },
  textColumn("Role here", ({ role }) => humanize(role), 120),
  {
    header: "Status",
    width: 150,
    phoneWidth: 150,
    sortKey: (replica) => health(replica, plans)[1],
    cell(replica) {
      const [tone, label] = health(replica, plans);
      return <Status tone={tone}>{label}</Status>;
    },
  },
  {
    header: "Newest point",
    width: 205,
    sortKey: ({ point_at }) => point_at ?? 0,
    cell: ({ point_at }) => point_at && formatDateTime(point_at),
  },
  {
    header: "Lag / RPO",
    width: 130,
    cell: ({ lag_seconds: lag, rpo_minutes }) =>
      `${lag == null ? "–" : formatUptime(lag)} / ${formatUptime(rpo_minutes * 60)}`,
  },
  listColumn("Networks", ({ uses }) => uses?.networks),
  listColumn("Pools", ({ uses }) => uses && (uses.pools ?? ["Local"])),
  menuColumn(replicaActions),
];

const pointColumns: Column<RecoveryPoint>[] = [
  {
    header: "Taken",
    kind: "wrap",
    phoneWidth: "auto",
    cell: ({ taken_at }) => formatDateTime(taken_at),
  },
  { header: "Received", kind: "wrap", cell: ({ received_at }) => formatDateTime(received_at) },
  { header: "Sent", width: 90, cell: ({ sent_bytes }) => formatBytes(sent_bytes) },
  {
    header: "State",
    kind: "wrap",
    phoneWidth: "auto",
    cell: ({ condition, quiesced }) =>
      condition ? sentence(condition.cause) : quiesced ? "Quiesced" : "Crash-consistent",
  },
  controlColumn(
    ({ id }) => (
      <div className="row">
        <ActionButton {...browseAction(id)} label="Files" />
        <ActionButton {...restoreAction("Restore", id)} />
      </div>
    ),
    200,
  ),
];

export function ReplicaList() {
  const query = useApi("replica_list", {}, SITE_POLLED);
  const enabled = useAllowed()("recovery_plan_list");
  const plans = useApi("recovery_plan_list", {}, { ...SITE_POLLED, enabled }).data?.items ?? [];
  return (
    <>
      <ObjectList
        noun="replica"
        icon={LifeBuoyIcon}
        query={query}
        columns={columns(plans)}
        rowKey={({ vm }) => vm}
        searchText={({ name, site_name, role }) => `${name} ${site_name} ${humanize(role)}`}
        empty="Pair a site, then choose Replicate VMs at the site that runs them."
      />
      <UnsupportedCard replicas={query.data?.items ?? []} />
    </>
  );
}

function Place({ role, site_name }: Replica) {
  const here = useClusterName();
  return ["source", "handing_over", "recovered"].includes(role) ? here : site_name;
}

function health(replica: Replica, plans: RecoveryPlan[]): [Tone, string] {
  const { role } = replica;
  if (replica.start_held) return ["danger", "Start held"];
  if (replica.condition) return ["danger", "Needs attention"];
  if (role === "recovered") return ["warning", "Not replicated"];
  if (role === "failed_over") return ["warning", "Outdated"];
  if (role === "handing_over" || role === "saving") return ["info", "In progress"];
  if (role === "standby" && !replica.peer_role) return ["warning", "No source"];
  if (replica.rpo_missed) return ["danger", "RPO missed"];
  if (replica.would_not_boot) return ["danger", "Would not boot"];
  if (replica.point_at == null) return ["info", "No point yet"];
  if (plans.some((plan) => cannotRecover(replica, plan))) return ["danger", "Needs attention"];
  if (replica.syncing) return ["info", "Syncing"];
  if (role === "source") return ["success", "Replicated"];
  return replica.standby_ready ? ["success", "Ready"] : ["info", "Updating"];
}

function replicaActions(replica: Replica): Action[] {
  const { site, site_name, saved_backup } = replica;
  return [
    {
      label: "Recovery points",
      icon: HistoryIcon,
      operation: "recovery_point_list",
      dialog: <PointsDialog replica={replica} />,
    },
    ...(saved_backup ? [restoreAction("Restore unreplicated writes", saved_backup)] : []),
    ...replicationActions({ id: site, name: site_name }, replica),
  ];
}

function restoreAction(label: string, id: string): Action {
  return {
    label,
    icon: ArchiveRestoreIcon,
    operation: "vm_backup_restore",
    run: () =>
      api("vm_backup_get", { backup: id }).then(
        (backup) => openDialog(<BackupRestoreForm backup={backup} />),
        (error: unknown) => track(label, Promise.reject(error)),
      ),
  };
}

function PointsDialog({ replica }: { replica: Replica }) {
  return (
    <InfoDialog wide title={`Recovery points of ${replica.name}`}>
      <QueryView query={useApi("recovery_point_list", { replica: replica.vm }, SITE_POLLED)}>
        {({ items }) => (
          <Table
            inDialog
            label="Recovery points"
            rows={items}
            columns={pointColumns}
            rowKey={({ id }) => id}
            empty="This cluster holds no recovery points of the VM. The receiving site stores them."
          />
        )}
      </QueryView>
    </InfoDialog>
  );
}
