import { useAllowed, useApi } from "~/api/queries";
import { Checkbox } from "~/ui/choice-fields";
import type { Binding } from "~/ui/use-form";

/** Asks whether to encrypt a new volume. Project members cannot see whether there is a key. */
export function EncryptField(binding: Binding<boolean>) {
  const enabled = useAllowed()("encryption_get");
  const status = useApi("encryption_get", undefined, { enabled }).data;
  const lacksKey = status && !status.current_key;
  return (
    <Checkbox
      label="Encrypt"
      hint={
        lacksKey
          ? "Set up encryption in the cluster's settings first."
          : "Always applies if the pool or project requires it, or if all of the VM's disks are encrypted."
      }
      disabled={lacksKey && !binding.value}
      {...binding}
    />
  );
}
