import { LockOpenIcon } from "lucide-react";
import { api } from "~/api/client";
import type { Host, HostBoot } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import type { Action } from "~/components/actions";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

export const unlockDisksAction = (host: Host, boot: HostBoot): Action => ({
  label: "Unlock disks",
  icon: LockOpenIcon,
  operation: "host_disks_unlock",
  dialog: <UnlockDisksForm host={host} sealed={boot.state_encrypted} />,
});

function UnlockDisksForm({ host, sealed }: { host: Host; sealed: boolean }) {
  const { values, bind } = useForm({ recovery_key: "" });
  return (
    <FormDialog
      title={`Unlock disks of ${host.name}`}
      description="Unlocks a replicated pool's disks after a reinstall or a move from another host. Recover the pool afterwards."
      submit="Unlock"
      onSubmit={() => api("host_disks_unlock", { host: host.id, body: values })}
    >
      <TextField
        label="Recovery key of the previous installation"
        type="password"
        autoComplete="off"
        hint={
          sealed
            ? "The disks then use this host's recovery key instead."
            : "This host will store the key of these disks unencrypted."
        }
        {...bind("recovery_key")}
      />
    </FormDialog>
  );
}
