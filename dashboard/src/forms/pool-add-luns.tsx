import { PlusIcon } from "lucide-react";
import { api } from "~/api/client";
import type { Pool, SharedLun } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import type { Action } from "~/components/actions";
import { unchangedSharedLun } from "~/pages/pools/pool-kinds";
import { LunPicker, useLunPicker } from "./pool-lun-picker";

export const addLunsAction = (pool: Pool, settings: SharedLun): Action => ({
  label: "Add LUNs",
  icon: PlusIcon,
  operation: "pool_update",
  whyNot: pool.datastore?.adding?.length ? "The pool is adding LUNs." : undefined,
  dialog: <AddLunsForm pool={pool} settings={settings} />,
});

function AddLunsForm({ pool, settings }: { pool: Pool; settings: SharedLun }) {
  const picker = useLunPicker({ pool: pool.id });
  const { luns, erase } = picker.choice;
  const shared_lun = { ...unchangedSharedLun(settings), luns: [...settings.luns, ...luns], erase };
  return (
    <FormDialog
      title={`Start adding LUNs to ${pool.name}`}
      description="Every host must see the LUNs. They cannot be removed again. The pool's page shows the result."
      submit="Add"
      whyNot={picker.whyNot}
      onSubmit={() => api("pool_update", { pool: pool.id, body: { kind: { shared_lun } } })}
    >
      <LunPicker {...picker} />
    </FormDialog>
  );
}
