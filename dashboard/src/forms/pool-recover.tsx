import { LifeBuoyIcon } from "lucide-react";
import { api } from "~/api/client";
import type { Pool } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import type { Action } from "~/components/actions";
import { Notice } from "~/ui/Notice";
import { Checkbox } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";
import { NameField } from "./checked-fields";

/** `pool` is the replicated pool, if the cluster still knows it. */
export const recoverPoolAction = (pool?: Pool): Action => ({
  label: "Recover pool",
  icon: LifeBuoyIcon,
  operation: "pool_recover",
  dialog: <PoolRecoverForm pool={pool} />,
});

function PoolRecoverForm({ pool }: { pool?: Pool }) {
  const { values, bind } = useForm({ name: pool?.name ?? "", without_missing_disks: false });
  return (
    <FormDialog
      title={pool ? `Recover ${pool.name}` : "Recover a replicated pool"}
      description="Finds the pool's disks on all hosts and returns its volumes to service. Use this after reinstalling hosts, moving disks or restoring a cluster backup."
      submit="Recover"
      danger={values.without_missing_disks}
      onSubmit={() => api("pool_recover", { body: values })}
    >
      {!pool && <NameField {...bind("name")} />}
      <p>Volumes that the cluster does not know are added to the default project.</p>
      <Checkbox label="Continue if disks are missing" {...bind("without_missing_disks")} />
      {values.without_missing_disks && (
        <Notice tone="warning" title="You can lose the newest data">
          It may be only on the missing disks. Connect them first if they still work.
        </Notice>
      )}
    </FormDialog>
  );
}
