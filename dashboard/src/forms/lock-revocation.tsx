import { TimerIcon } from "lucide-react";
import { api } from "~/api/client";
import type { Pool } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import type { Action } from "~/components/actions";
import { Checkbox } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";

export const lockRevocationAction = (pool: Pool): Action => ({
  label: "Lock revocation",
  icon: TimerIcon,
  operation: "pool_lock_revocation_set",
  dialog: <LockRevocationForm pool={pool} />,
});

function LockRevocationForm({ pool: { id, name, lock_revocation: status } }: { pool: Pool }) {
  const form = useForm({ enabled: !!status?.enabled, confirm_unknown_server: false });
  return (
    <FormDialog
      title={`Lock revocation of ${name}`}
      onSubmit={() => api("pool_lock_revocation_set", { pool: id, body: form.values })}
    >
      <Checkbox
        label="Revoke the locks of a failed host"
        hint="Its VMs restart without waiting for the NFS lease. Verify the cluster first."
        {...form.bind("enabled")}
      />
      {status?.server === "unknown" && (
        <Checkbox
          label="The server ends a client's running writes before it releases its locks"
          hint="Ask the server's vendor. If it does not, a failover can corrupt disks."
          {...form.bind("confirm_unknown_server")}
        />
      )}
    </FormDialog>
  );
}
