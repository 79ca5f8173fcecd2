import { DatabaseIcon } from "lucide-react";
import type { Pool, StorageCapacity } from "~/api/generated/schema";
import { POLLED, useApi } from "~/api/queries";
import { useCapacities } from "~/api/storage";
import { ObjectList } from "~/components/ObjectList";
import { Page } from "~/components/Page";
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

type LocalStorage = StorageCapacity & { id: string };

const localColumns: Column<LocalStorage>[] = [
  { ...linkColumn(paths.localStorage), header: "Host", phoneWidth: "auto" },
  ...spaceColumns<LocalStorage>((storage) => storage),
  menuColumn((storage) => [overcommitAction(storage)]),
];

export function PoolsPage() {
  const columns = poolColumns(useCapacities());
  const pools = useApi("pool_list", {}, POLLED);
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
              rows={items.flatMap((storage) =>
                storage.host ? { ...storage, id: storage.host } : [],
              )}
              columns={localColumns}
              empty="No host has reported measurements yet."
            />
          )}
        </QueryView>
      </Card>
    </Page>
  );
}
