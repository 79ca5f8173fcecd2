import { api } from "~/api/client";
import type { VmBackup } from "~/api/generated/schema";
import { useItems } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { PoolField, poolRequest } from "~/components/PoolField";
import { ConditionNotice } from "~/components/notices";
import { HostField } from "~/components/object-fields";
import { formatDateTime } from "~/format/time";
import { formatMib } from "~/format/units";
import { Notice } from "~/ui/Notice";
import { namedChoices, SelectField } from "~/ui/choice-fields";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

const diskChoices = ({ disks }: VmBackup) =>
  disks.map(({ name, size }, index) => ({
    value: String(index),
    label: `${name} (${formatMib(size)})`,
  }));

export function BackupDiskRestoreForm({ backup }: { backup: VmBackup }) {
  const { values, bind } = useForm({ disk: "0", name: "", pool: "", host: "" });
  const storage = poolRequest(values.pool);
  const body = {
    disk: Number(values.disk),
    name: values.name || null,
    ...storage,
    host: (storage.local && values.host) || null,
  };
  return (
    <FormDialog
      title={`Restore a disk of ${backup.vm_name}`}
      description={`From the backup of ${formatDateTime(backup.created_at)} to a new volume. No VM is changed.`}
      submit="Restore"
      onSubmit={() => api("vm_backup_restore_disk", { backup: backup.id, body })}
    >
      <ConditionNotice condition={backup.condition} />
      <SelectField label="Disk" choices={diskChoices(backup)} {...bind("disk")} />
      <TextField
        label="Volume name"
        optional
        hint="By default, the disk's name followed by “-restored”."
        {...bind("name")}
      />
      <PoolField same="Same as the original" host={values.host} {...bind("pool")} />
      {storage.local && <HostField none="Same as the original" {...bind("host")} />}
    </FormDialog>
  );
}

export function BackupDiskAttachForm({ backup }: { backup: VmBackup }) {
  const vms = useItems("vm_list").filter(({ project }) => project === backup.project);
  const { values, bind } = useForm({ disk: "0", vm: "", pool: "" });
  const body = { disk: Number(values.disk), vm: values.vm, ...poolRequest(values.pool) };
  return (
    <FormDialog
      title={`Attach a disk of ${backup.vm_name}`}
      description={`The VM gets a read-only disk with the files of ${formatDateTime(backup.created_at)}. Detaching the disk deletes its temporary volume.`}
      submit="Attach"
      onSubmit={() => api("vm_backup_attach_disk", { backup: backup.id, body })}
    >
      <ConditionNotice condition={backup.condition} />
      <SelectField label="Disk" choices={diskChoices(backup)} {...bind("disk")} />
      <SelectField
        label="VM"
        hint="The VM cannot be backed up, snapshotted or migrated until the disk is copied or detached."
        choices={namedChoices(vms)}
        {...bind("vm")}
      />
      {values.vm === backup.vm && (
        <Notice tone="info" title="The disk is detached at the VM's next start">
          It has the same UUIDs as the original, so the guest could boot from the wrong disk.
        </Notice>
      )}
      <PoolField
        same="Same as the VM's first disk"
        host={vms.find(({ id }) => id === values.vm)?.host}
        {...bind("pool")}
      />
    </FormDialog>
  );
}
