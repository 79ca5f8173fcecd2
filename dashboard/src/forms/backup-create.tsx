import { ArchiveIcon } from "lucide-react";
import { useBackupTargets } from "~/api/access";
import { api } from "~/api/client";
import type { Vm, VmBackup } from "~/api/generated/schema";
import { withDoneText } from "~/api/tasks";
import { FormDialog } from "~/components/FormDialog";
import type { Action } from "~/components/actions";
import { BackupTargetField, VmField } from "~/components/object-fields";
import { Checkbox } from "~/ui/choice-fields";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

export const backUpAction = (vm?: Vm): Action => ({
  label: "Back up now",
  icon: ArchiveIcon,
  operation: "vm_backup_create",
  dialog: <BackupCreateForm vm={vm} />,
});

function BackupCreateForm({ vm }: { vm?: Vm }) {
  const targets = useBackupTargets();
  const { values, bind } = useForm({
    vm: vm?.id ?? "",
    target: (targets.length === 1 && targets[0]?.id) || "",
    notes: "",
    quiesce: true,
    full: false,
  });
  async function backUp() {
    const started = await api("vm_backup_create", { body: values });
    return withDoneText(started, async () => {
      const { freeze_failed } = await api("vm_backup_get", { backup: started.object.id });
      return freeze_failed
        ? "The freeze failed, so the backup is only crash-consistent."
        : undefined;
    });
  }
  return (
    <FormDialog
      title={`Back up ${vm?.name ?? "a VM"}`}
      description="The VM can keep running."
      submit="Back up"
      onSubmit={backUp}
    >
      {!vm && <VmField {...bind("vm")} />}
      <BackupTargetField {...bind("target")} />
      <TextField label="Notes" optional {...bind("notes")} />
      <Checkbox
        label="Freeze file systems"
        hint="Takes effect if the guest agent is running. Shared folders are not frozen."
        {...bind("quiesce")}
      />
      <Checkbox
        label="Read all data"
        hint="By default, only the blocks that changed since the previous backup are read."
        {...bind("full")}
      />
    </FormDialog>
  );
}

export function BackupEditForm({ backup }: { backup: VmBackup }) {
  const { changes, bind } = useForm({ notes: backup.notes, protected: backup.protected });
  return (
    <FormDialog
      title={`Edit ${backup.name}`}
      onSubmit={() => api("vm_backup_update", { backup: backup.id, body: changes })}
    >
      <TextField label="Notes" optional {...bind("notes")} />
      <Checkbox
        label="Pinned"
        hint="A pinned backup does not expire and cannot be deleted."
        {...bind("protected")}
      />
    </FormDialog>
  );
}
