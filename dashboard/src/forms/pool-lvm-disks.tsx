// The dialog that adds disks to an LVM pool, or replaces a disk of a mirror.

import { api } from "~/api/client";
import type { LvmThin, Pool } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { QueryView } from "~/components/QueryView";
import { CheckboxGroup, RadioCards, SelectField } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";
import { diskChoice, EraseConsent } from "./pool-create-lvm";

const ADD = {
  description: "The pool grows and VMs keep running. A disk cannot be removed again.",
  submit: "Add",
};

const REPLACE = {
  description:
    "VMs keep running. The pool has only one copy until the new disk is synchronized. The old disk is then erased.",
  submit: "Replace",
  danger: true,
};

export function LvmDisksForm({ pool, lvm }: { pool: Pool; lvm: LvmThin }) {
  const { host, mirrored } = lvm;
  const query = useApi("host_disk_list", { host }, { staleTime: 0 });
  const present = query.data?.items ?? [];
  const missing = lvm.disks.filter((disk) => query.data && !present.some(({ id }) => id === disk));
  const { values, bind, set } = useForm({
    old: missing[0] ?? "",
    disks: [] as string[],
    erase: [] as string[],
  });
  const choices = present.filter(({ id }) => !id || !lvm.disks.includes(id)).map(diskChoice);
  const choose = (disks: string[]) => set({ disks, erase: [] });
  const body = {
    add: values.disks.map((disk) => ({ host, disk, erase: values.erase.includes(disk) })),
    replace: mirrored ? values.old : undefined,
  };

  return (
    <FormDialog
      wide
      title={mirrored ? `Replace a disk of ${pool.name}` : `Add disks to ${pool.name}`}
      {...(mirrored ? REPLACE : ADD)}
      whyNot={values.disks.length === 0 ? "Select a disk first." : undefined}
      onSubmit={() => api("pool_disks_change", { pool: pool.id, body })}
    >
      {mirrored && (
        <SelectField
          label="Old disk"
          choices={lvm.disks.map((value) => ({
            value,
            label: missing.includes(value) ? `${value} (missing)` : value,
          }))}
          {...bind("old")}
        />
      )}
      <QueryView query={query}>
        {() =>
          mirrored ? (
            <RadioCards
              label="New disk"
              choices={choices}
              value={values.disks[0] ?? ""}
              onChange={(disk) => choose([disk])}
            />
          ) : (
            <CheckboxGroup label="Disks" choices={choices} value={values.disks} onChange={choose} />
          )
        }
      </QueryView>
      <EraseConsent disks={present} chosen={values.disks} {...bind("erase")} />
    </FormDialog>
  );
}
