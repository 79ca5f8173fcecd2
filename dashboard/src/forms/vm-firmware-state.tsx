import { useState } from "react";
import { api } from "~/api/client";
import { useItems } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { LOCAL, LOCAL_LABEL } from "~/components/PoolField";
import { Checkbox, namedChoices, SelectField } from "~/ui/choice-fields";

/** Selects one of a VM's UEFI and TPM states. `conflict` is the alert's text, which lists them. */
export function FirmwareStateForm({ vm, conflict }: { vm: string; conflict: string }) {
  const pools = useItems("pool_list");
  // There is no default: only the guest can show which state is the right one.
  const [location, setLocation] = useState("");
  const [abandon, setAbandon] = useState(false);
  const body = { pool: location === LOCAL ? null : location, abandon_others: abandon };
  return (
    <FormDialog
      title="Select UEFI and TPM state"
      description={conflict}
      submit={abandon ? "Abandon other states" : "Use this state"}
      danger={abandon}
      onSubmit={() => api("vm_firmware_state_set", { vm, body })}
    >
      <SelectField
        label="Use the state in"
        hint="Switching is reversible, and requires a stopped VM without snapshots."
        choices={[{ value: LOCAL, label: LOCAL_LABEL }, ...namedChoices(pools)]}
        value={location}
        onChange={setLocation}
      />
      <Checkbox
        label="Abandon the other states"
        hint="Ends the alert, and lets a later move overwrite them. First check that the guest boots and unlocks its disks."
        value={abandon}
        onChange={setAbandon}
      />
    </FormDialog>
  );
}
