import { api } from "~/api/client";
import type { CephRbd, Iscsi, LvmThin, PoolKind } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import { PoolField } from "~/components/PoolField";
import { NameField } from "~/forms/checked-fields";
import { POOL_TYPE_LABELS } from "~/pages/pools/pool-kinds";
import { FieldRow } from "~/ui/Field";
import { RadioCards } from "~/ui/choice-fields";
import { ListField, TextField } from "~/ui/text-fields";
import { type FormState, orEmpty, useForm } from "~/ui/use-form";
import { LvmFields } from "./pool-create-lvm";

type PoolType = keyof typeof POOL_TYPE_LABELS;

export function PoolCreateForm() {
  const {
    values: { name, type },
    bind,
  } = useForm({ name: "", type: "nfs" as PoolType });
  const nfs = useForm({ server: "", export: "" });
  const lvm = useForm<Required<LvmThin>>({ host: "", disks: [], mirrored: false, erase: [] });
  const ceph = useForm<CephRbd>({ monitors: [], pool: "", user: "" });
  const iscsi = useForm<Iscsi>({ portal: "", target: "" });
  const kinds: Record<PoolType, PoolKind> = {
    nfs: { nfs: nfs.values },
    lvm_thin: { lvm_thin: lvm.values },
    ceph_rbd: { ceph_rbd: ceph.values },
    iscsi: { iscsi: iscsi.values },
  };

  return (
    <FormDialog
      title="Add pool"
      submit="Add"
      onSubmit={() => api("pool_create", { body: { name, kind: kinds[type] } })}
    >
      <NameField {...bind("name")} />
      <RadioCards label="Type" columns choices={POOL_TYPE_LABELS} {...bind("type")} />
      {type === "nfs" && (
        <FieldRow>
          <TextField label="Server" placeholder="192.0.2.20" {...nfs.bind("server")} />
          <TextField label="Export" placeholder="/srv/vms" {...nfs.bind("export")} />
        </FieldRow>
      )}
      {type === "lvm_thin" && <LvmFields {...lvm} />}
      {type === "ceph_rbd" && <CephFields {...ceph} />}
      {type === "iscsi" && <IscsiFields {...iscsi} />}
    </FormDialog>
  );
}

function CephFields({ bind }: FormState<CephRbd>) {
  return (
    <>
      <ListField label="Monitors" placeholder="192.0.2.21, 192.0.2.22" {...bind("monitors")} />
      <FieldRow>
        <TextField label="Ceph pool" {...bind("pool")} />
        <TextField label="User" hint="Without the “client.” prefix." {...bind("user")} />
      </FieldRow>
      <TextField
        label="Key"
        type="password"
        autoComplete="new-password"
        hint="The output of “ceph auth get-key”."
        {...orEmpty(bind("key"))}
      />
    </>
  );
}

function IscsiFields({ bind }: FormState<Iscsi>) {
  return (
    <>
      <TextField label="Portal" placeholder="192.0.2.30:3260" {...bind("portal")} />
      <TextField label="Target IQN" {...bind("target")} />
      <FieldRow>
        <TextField label="CHAP user" optional {...orEmpty(bind("user"))} />
        <TextField
          label="CHAP secret"
          optional
          type="password"
          autoComplete="new-password"
          {...orEmpty(bind("secret"))}
        />
      </FieldRow>
      <PoolField
        label="Pool for VM state"
        hint="Failover needs UEFI variables and TPM state in an NFS or Ceph pool."
        {...orEmpty(bind("state_pool"))}
      />
    </>
  );
}
