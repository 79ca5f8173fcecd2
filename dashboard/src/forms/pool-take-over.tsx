import { useState } from "react";
import { navigate } from "wouter/use-browser-location";
import { api } from "~/api/client";
import { ifExists } from "~/api/errors";
import type { Pool } from "~/api/generated/schema";
import { useAllowed, useApi } from "~/api/queries";
import { finishTasks } from "~/api/tasks";
import { FormDialog } from "~/components/FormDialog";
import { ActionButton } from "~/components/actions";
import { shortList } from "~/format/text";
import { paths } from "~/paths";
import { Notice } from "~/ui/Notice";
import { Checkbox } from "~/ui/choice-fields";
import { TextField } from "~/ui/text-fields";

interface Props {
  pool: Pool;
  formerId: string;
}

export function TakeOverNotice(props: Props) {
  return (
    <Notice
      tone="warning"
      title={`The export of ${props.pool.name} belongs to another pool`}
      action={<TakeOverButton {...props} />}
    >
      If a lost cluster has left that pool, use its contents and then register its VMs. Otherwise,
      choose another export.
    </Notice>
  );
}

/** Several clusters can share an RBD pool, so a new Ceph pool works beside the others. */
export function OtherPoolNotices({ pool }: { pool: Pool }) {
  const isEmptyCeph = "ceph_rbd" in pool.kind && pool.phase === "ready" && pool.volumes === 0;
  const enabled = useAllowed()("pool_vm_list") && isEmptyCeph;
  const { data } = useApi("pool_vm_list", { pool: pool.id }, { enabled });
  if (!enabled) return null;
  return data?.other_pools?.map(({ id, vms }) => (
    <Notice
      key={id}
      tone="info"
      title={`Another cluster has VMs in this Ceph pool: ${shortList(vms, 10)}`}
      action={<TakeOverButton pool={pool} formerId={id} />}
    >
      If that cluster is lost, use the contents of its pool and then register its VMs. Otherwise,
      nothing needs to be done.
    </Notice>
  ));
}

function TakeOverButton(props: Props) {
  const dialog = <TakeOverForm {...props} />;
  return <ActionButton label="Use its contents" operation="pool_attach" dialog={dialog} />;
}

function TakeOverForm({ pool: { id, name, kind }, formerId }: Props) {
  const [confirmed, setConfirmed] = useState(false);
  const [key, setKey] = useState("");
  const ceph = "ceph_rbd" in kind ? kind.ceph_rbd : undefined;

  async function takeOver() {
    // The API removes only an empty pool. After a failed attempt, it is already gone.
    await finishTasks(ifExists(api("pool_delete", { pool: id })));
    const pool = { name, kind: ceph ? { ceph_rbd: { ...ceph, key } } : kind };
    const attached = await api("pool_attach", { body: { id: formerId, pool } });
    navigate(paths.pool(formerId));
    return attached;
  }

  return (
    <FormDialog
      title={`Use the contents of ${name}`}
      description={`The empty pool is replaced by the pool ${formerId}, whose data is kept.`}
      submit="Use contents"
      whyNot={confirmed ? undefined : "Confirm that the former hosts are powered off."}
      onSubmit={takeOver}
    >
      {ceph && (
        <TextField
          label="Key"
          type="password"
          autoComplete="new-password"
          hint={`The key of the Ceph user “${ceph.user}”, which the cluster never returns.`}
          value={key}
          onChange={setKey}
        />
      )}
      <Checkbox
        label="The hosts that used this storage are powered off"
        hint="Two clusters that run the same VM can destroy its disks."
        value={confirmed}
        onChange={setConfirmed}
      />
    </FormDialog>
  );
}
