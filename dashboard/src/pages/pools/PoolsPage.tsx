import { DatabaseIcon } from "lucide-react";
import { useClusterAction } from "~/api/access";
import type { Host, Pool, StorageCapacity } from "~/api/generated/schema";
import { POLLED, useApi, useItems } from "~/api/queries";
import { useCapacities } from "~/api/storage";
import { ObjectList } from "~/components/ObjectList";
import { Page } from "~/components/Page";
import { PhaseStatus } from "~/components/PhaseStatus";
import { QueryView } from "~/components/QueryView";
import { ActionButton, CreateButton } from "~/components/actions";
import { linkColumn, menuColumn, phaseColumn, textColumn } from "~/components/columns";
import { overcommitAction } from "~/forms/overcommit";
import { PoolCreateForm } from "~/forms/pool-create";
import { recoverPoolAction } from "~/forms/pool-recover";
import { paths } from "~/paths";
import { Card } from "~/ui/Card";
import { type Column, Table } from "~/ui/Table";
import { poolHealth, PoolStatus } from "./PoolHealth";
import { spaceColumns } from "./StorageUsage";
import { SurveyCard } from "./SurveyCard";
import { poolActions } from "./pool-actions";
import { describePool } from "./pool-kinds";

const poolColumns = (capacities: StorageCapacity[]): Column<Pool>[] => [
  { ...linkColumn(paths.pool), phoneWidth: "auto" },
  {
    ...phaseColumn,
    cell: (pool) => <PoolStatus pool={pool} />,
    sortKey: (pool) => poolHealth(pool) ?? pool.phase,
  },
  textColumn("Type", (pool) => describePool(pool).type, 110),
  ...spaceColumns<Pool>(({ id }) => capacities.find(({ pool }) => pool === id)),
  menuColumn(poolActions, "pool"),
];

/** An unreachable host has no `storage`. */
interface LocalStorage {
  id: string;
  name: string;
  storage?: StorageCapacity;
}

const localColumns: Column<LocalStorage>[] = [
  { ...linkColumn(paths.localStorage), header: "Host", phoneWidth: "auto" },
  {
    header: "Status",
    width: 130,
    cell: ({ storage }) => <PhaseStatus phase={storage ? "ready" : "unreachable"} />,
  },
  ...spaceColumns<LocalStorage>(({ storage }) => storage),
  menuColumn(({ id, name }) => [overcommitAction({ name, host: id })]),
];

function localStorageRows(hosts: Host[], capacities: StorageCapacity[]) {
  return hosts.flatMap(({ id, name, phase, witness }): LocalStorage[] => {
    if (phase === "silent") return witness ? [] : [{ id, name }];
    const storage = capacities.find(({ host }) => host === id);
    return storage ? [{ id, name, storage }] : [];
  });
}

export function PoolsPage() {
  const columns = poolColumns(useCapacities());
  const pools = useApi("pool_list", {}, POLLED);
  const hosts = useItems("host_list");
  const isAdmin = useClusterAction("cluster_admin");
  const replicated = pools.data?.items.find(({ kind }) => "replicated" in kind);
  return (
    <Page
      title="Storage pools"
      description="Where volumes are stored. Provisioned is the sum of their sizes; used is what holds data."
      actions={
        <>
          <ActionButton {...recoverPoolAction(replicated)} />
          <CreateButton label="Add pool" operation="pool_create" dialog={<PoolCreateForm />} />
        </>
      }
    >
      <ObjectList
        noun="pool"
        icon={DatabaseIcon}
        query={pools}
        columns={columns}
        empty="So that VMs can fail over, replicate the spare disks of three or more hosts, or add NFS, Ceph or iSCSI storage. LVM uses the disks of one host."
      />
      <Card
        title="Local storage"
        description="A volume outside a pool is stored on its host's boot disk."
      >
        <QueryView query={useApi("capacity_list", {}, POLLED)}>
          {({ items }) => (
            <Table
              label="Local storage"
              rows={localStorageRows(hosts, items)}
              columns={localColumns}
              empty="No host has reported measurements yet."
            />
          )}
        </QueryView>
      </Card>
      {isAdmin && <SurveyCard />}
    </Page>
  );
}
