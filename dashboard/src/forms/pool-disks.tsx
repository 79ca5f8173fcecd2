// Dialogs that add disks to a replicated pool.

import { api } from "~/api/client";
import type { Pool, PoolDisk } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import { WarningList } from "~/components/notices";
import { describeDisk } from "~/pages/pools/replication";
import { DiskPicker, useDiskSelection } from "./pool-disk-picker";
import { PlanView, usePlan } from "./pool-plan";

export function PoolDisksAddForm({ pool }: { pool: Pool }) {
  const disks = useDiskSelection({ members: pool.replication?.disks });
  const plan = usePlan(disks);
  return (
    <FormDialog
      wide
      title={`Add disks to ${pool.name}`}
      description="The pool spreads its data over the new disks. VMs keep running."
      submit="Add"
      {...plan.footer}
      onSubmit={() => api("pool_disks_change", { pool: pool.id, body: { add: disks.choices } })}
    >
      <DiskPicker {...disks} />
      <PlanView {...plan} />
    </FormDialog>
  );
}

export function PoolDiskReplaceForm({ pool, old }: { pool: Pool; old: PoolDisk }) {
  const disks = useDiskSelection({
    members: pool.replication?.disks,
    preselect: (spare) => spare.filter(({ host }) => host.id === old.host).slice(0, 1),
  });
  return (
    <FormDialog
      wide
      danger
      title={`Replace ${describeDisk(old)}`}
      description="Choose the new disk. VMs keep running."
      submit="Replace"
      whyNot={disks.whyNot}
      summary={disks.whyNot}
      onSubmit={() =>
        api("pool_disks_change", { pool: pool.id, body: { add: disks.choices, remove: [old.id] } })
      }
    >
      <DiskPicker {...disks} />
      <WarningList
        title="Erased once its data has three copies on other disks"
        items={[describeDisk(old)]}
      />
    </FormDialog>
  );
}
