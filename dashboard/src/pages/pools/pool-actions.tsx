import { GaugeIcon, PencilIcon, PlusIcon, ReplaceIcon, UnplugIcon } from "lucide-react";
import { navigate } from "wouter/use-browser-location";
import { api } from "~/api/client";
import { planned } from "~/api/costs";
import type { LvmThin, Pool, SharedLun } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import type { Action } from "~/components/actions";
import { WarningList } from "~/components/notices";
import { encryptionPolicyAction } from "~/forms/encryption-policy";
import { IoLimitsForm } from "~/forms/io-limits";
import { lockRevocationAction } from "~/forms/lock-revocation";
import { overcommitAction } from "~/forms/overcommit";
import { addLunsAction } from "~/forms/pool-add-luns";
import { PoolEditForm } from "~/forms/pool-edit";
import { evacuatePoolAction } from "~/forms/pool-evacuate";
import { LvmDisksForm } from "~/forms/pool-lvm-disks";
import { recoverPoolAction } from "~/forms/pool-recover";
import { registerVmAction } from "~/forms/pool-register-vm";
import { surveyAction } from "~/forms/survey";
import { paths } from "~/paths";
import { describeDisk } from "./replication";

/** An iSCSI volume is a whole LUN, which cannot be overcommitted. */
export const provisioningAction = ({ id, name, kind }: Pool) =>
  "iscsi" in kind ? undefined : overcommitAction({ name, pool: id, alwaysThin: !("nfs" in kind) });

const lvmDisksAction = (pool: Pool, lvm: LvmThin): Action => ({
  label: lvm.mirrored ? "Replace disk" : "Add disks",
  icon: lvm.mirrored ? ReplaceIcon : PlusIcon,
  operation: "pool_disks_change",
  dialog: <LvmDisksForm pool={pool} lvm={lvm} />,
});

const detachAction = ({ id, name }: Pool, { luns }: SharedLun): Action => ({
  ...destructiveAction({
    verb: "Detach",
    name,
    icon: UnplugIcon,
    operation: "pool_delete",
    description: `No VM may use the pool. Its volumes stay on ${luns.join(", ")}. To recover them, add a pool that attaches these LUNs.`,
    typedName: name,
    requests: [planned("pool_delete", { pool: id, force: 1 })],
    losses: [`The pool ${name} and its settings`, "This cluster's access to the pool's volumes"],
    async onSubmit() {
      const removal = await api("pool_delete", { pool: id, force: 1 });
      navigate(paths.pools);
      return removal;
    },
  }),
  // The API judges a plain removal, which needs an empty pool.
  inAnyState: true,
});

export function poolActions(pool: Pool): Action[] {
  const { id, name, kind, limits } = pool;
  const provisioning = provisioningAction(pool);
  return [
    {
      label: "Edit",
      icon: PencilIcon,
      operation: "pool_update",
      dialog: <PoolEditForm pool={pool} />,
    },
    ...(provisioning ? [provisioning] : []),
    {
      label: "Set I/O limits",
      icon: GaugeIcon,
      operation: "pool_update",
      dialog: (
        <IoLimitsForm
          name={name}
          limits={limits}
          save={(next) => api("pool_update", { pool: id, body: { limits: next } })}
        />
      ),
    },
    encryptionPolicyAction("pool", pool),
    ...("nfs" in kind ? [lockRevocationAction(pool)] : []),
    evacuatePoolAction(pool),
    surveyAction(pool),
    ...("lvm_thin" in kind || "iscsi" in kind ? [] : [registerVmAction(pool)]),
    ...("lvm_thin" in kind ? [lvmDisksAction(pool, kind.lvm_thin)] : []),
    ...("replicated" in kind ? [recoverPoolAction(pool)] : []),
    ...("shared_lun" in kind
      ? [addLunsAction(pool, kind.shared_lun), detachAction(pool, kind.shared_lun)]
      : []),
    destructiveAction({
      name,
      operation: "pool_delete",
      requests: [planned("pool_delete", { pool: id })],
      ...describeRemoval(pool),
      children: <UnknownVolumes pool={pool} />,
      async onSubmit() {
        const removal = await api("pool_delete", { pool: id });
        navigate(paths.pools);
        return removal;
      },
    }),
  ];
}

function UnknownVolumes({ pool }: { pool: Pool }) {
  const findings = useApi("survey_get").data?.findings ?? [];
  const items = findings
    .filter((it) => it.pool === pool.id && !it.deleting)
    .filter(({ kind }) => kind === "unknown_volume" || kind === "other_copy")
    .map(({ subject, detail }) => `${subject}: ${detail}`);
  return <WarningList title="The pool has volumes that the cluster does not use" items={items} />;
}

function describeRemoval({ name, kind, replication }: Pool) {
  const losses = [`The pool ${name} and its settings`];
  if ("replicated" in kind)
    return {
      verb: "Delete",
      description: "The pool's disks are erased. The pool cannot be recovered afterwards.",
      typedName: name,
      losses: [
        ...losses,
        ...(replication?.disks ?? []).map((disk) => `Everything on ${describeDisk(disk)}`),
      ],
    };
  const description =
    "lvm_thin" in kind ? "The pool's disks are released." : "Data on the storage server is kept.";
  return { verb: "Remove", description, losses };
}
