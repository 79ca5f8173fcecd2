import { ScalingIcon } from "lucide-react";
import { api } from "~/api/client";
import { useCapacities } from "~/api/storage";
import { FormDialog } from "~/components/FormDialog";
import type { Action } from "~/components/actions";
import { formatBytes } from "~/format/units";
import { RadioCards } from "~/ui/choice-fields";
import { NumberField } from "~/ui/number-fields";
import { useForm } from "~/ui/use-form";

/** A pool, or the local storage of a host. */
interface Storage {
  name: string;
  pool?: string | null;
  host?: string | null;
  /** Whether volumes are always thin, as in LVM and Ceph. */
  alwaysThin?: boolean;
}

export const overcommitAction = (storage: Storage): Action => ({
  label: "Set provisioning",
  icon: ScalingIcon,
  operation: storage.pool ? "pool_overcommit_set" : "host_overcommit_set",
  dialog: <OvercommitForm {...storage} />,
});

function OvercommitForm({ name, pool, host, alwaysThin }: Storage) {
  const capacity = useCapacities().find((it) => (pool ? it.pool === pool : it.host === host));
  const current = capacity?.overcommit_percent;
  const isLimited = !!current && (alwaysThin || current > 100);
  const { values, bind } = useForm({
    mode: isLimited ? "limited" : "default",
    percent: isLimited ? current : 200,
  });
  const body = { percent: values.mode === "limited" ? values.percent : null };
  return (
    <FormDialog
      title={`Provisioning of ${pool ? name : `local storage on ${name}`}`}
      description="Applies to existing and new volumes."
      onSubmit={() =>
        pool
          ? api("pool_overcommit_set", { pool, body })
          : api("host_overcommit_set", { host: host ?? name, body })
      }
    >
      <RadioCards
        label="Volumes"
        choices={[
          alwaysThin
            ? { value: "default", label: "No limit", detail: "Any size can be provisioned." }
            : {
                value: "default",
                label: "Reserved",
                detail: "The full size of each volume is set aside.",
              },
          {
            value: "limited",
            label: "Thin, up to a limit",
            detail:
              "Volumes can exceed the capacity. VMs pause if the storage fills up, and an alert warns at 70%.",
          },
        ]}
        {...bind("mode")}
      />
      {values.mode === "limited" && (
        <NumberField
          label="Overcommit limit (%)"
          min={100}
          max={10_000}
          hint={
            capacity &&
            `Allows ${formatBytes((capacity.total_bytes * values.percent) / 100)} on ${formatBytes(capacity.total_bytes)}.`
          }
          {...bind("percent")}
        />
      )}
    </FormDialog>
  );
}
