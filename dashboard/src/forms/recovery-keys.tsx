import { KeyRoundIcon } from "lucide-react";
import { api } from "~/api/client";
import type { Host } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import type { Action } from "~/components/actions";
import { track } from "~/components/track";
import { formatDateTime } from "~/format/time";
import { CopyField } from "~/ui/CopyField";
import { InfoDialog, openDialog } from "~/ui/Dialog";
import { EmptyLine } from "~/ui/placeholders";

const PURPOSE =
  "A recovery key unlocks a host and its encrypted disks without the TPM. Keep a copy outside the cluster, because a firmware update can lock all hosts at once.";

/** The cluster stores the key, so the host can be down. */
export const recoveryKeyAction = (host: Host): Action => ({
  label: "Show recovery key",
  icon: KeyRoundIcon,
  operation: "host_recovery_key",
  inAnyState: true,
  run: () => track("Read recovery key", showKey(host, "host_recovery_key")),
});

export async function showKey(
  { id, name }: Host,
  operation: "host_recovery_key" | "host_recovery_key_rotate",
) {
  const { recovery_key } = await api(operation, { host: id });
  openDialog(
    <InfoDialog title={`Recovery key of ${name}`} description={PURPOSE}>
      <CopyField label="Recovery key" value={recovery_key} />
    </InfoDialog>,
  );
}

/** Asks first, because reading the keys ends the alert that nobody has saved them. */
export function RecoveryKeysForm() {
  return (
    <FormDialog title="Recovery keys" description={PURPOSE} submit="Show keys" onSubmit={showAll}>
      <p>The access is audited, and the keys then count as saved.</p>
    </FormDialog>
  );
}

async function showAll() {
  const { keys } = await api("cluster_recovery_keys");
  // The keys are listed oldest first.
  const newest = new Map(keys.map((key) => [key.host, key]));
  openDialog(
    <InfoDialog title="Recovery keys" description={PURPOSE}>
      {keys.length === 0 && <EmptyLine>No host has stored a recovery key.</EmptyLine>}
      {keys.map((key, index) => (
        <CopyField
          key={index}
          label={`${key.name}, ${newest.get(key.host) === key ? "" : "replaced, "}stored ${formatDateTime(key.stored_at)}`}
          value={key.recovery_key}
        />
      ))}
    </InfoDialog>,
  );
}
