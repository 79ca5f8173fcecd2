import { DatabaseIcon } from "lucide-react";
import type { Pool, StorageCapacity } from "~/api/generated/schema";
import { POLLED, useApi } from "~/api/queries";
import { useCapacities } from "~/api/storage";
import { ObjectList } from "~/components/ObjectList";
import { Page } from "~/components/Page";
import { QueryView } from "~/components/QueryView";
import { CreateButton } from "~/components/actions";
import { linkColumn, menuColumn, phaseColumn, textColumn } from "~/components/columns";
import { overcommitAction } from "~/forms/overcommit";
import { PoolCreateForm } from "~/forms/pool-create";
import { paths } from "~/paths";
import { Card } from "~/ui/Card";
import { type Column, Table } from "~/ui/Table";
import { spaceColumns } from "./StorageUsage";
import { poolActions } from "./pool-actions";
import { describePool } from "./pool-kinds";

const poolColumns = (capacities: StorageCapacity[]): Column<Pool>[] => [
  { ...linkColumn(paths.pool), phoneWidth: "auto" },
  phaseColumn,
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
  return (
    <Page
      title="Storage pools"
      description="Where volumes are stored. Provisioned is the sum of their sizes; used is what holds data."
      actions={
        <CreateButton label="Add pool" operation="pool_create" dialog={<PoolCreateForm />} />
      }
    >
      <ObjectList
        noun="pool"
        icon={DatabaseIcon}
        query={useApi("pool_list")}
        columns={columns}
        empty="Add NFS, Ceph or iSCSI storage so that VMs can fail over, or use a host's spare disks with LVM."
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
