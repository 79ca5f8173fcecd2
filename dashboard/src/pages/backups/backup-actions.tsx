import {
  ArchiveRestoreIcon,
  HardDriveDownloadIcon,
  HardDriveIcon,
  PencilIcon,
  ShieldCheckIcon,
  XIcon,
} from "lucide-react";
import { api } from "~/api/client";
import type { VmBackup } from "~/api/generated/schema";
import { deleteAction } from "~/components/DeleteDialog";
import type { Action } from "~/components/actions";
import { track } from "~/components/track";
import { formatDateTime } from "~/format/time";
import { BackupEditForm } from "~/forms/backup-create";
import { BackupDiskAttachForm, BackupDiskRestoreForm } from "~/forms/backup-disk";
import { BackupRestoreForm } from "~/forms/backup-restore";
import { browseAction } from "./browse-action";

export function backupActions(backup: VmBackup): Action[] {
  const { id, name, task, phase } = backup;
  const unreadable =
    backup.snapshot && phase !== "deleting" ? undefined : "The backup is not complete.";
  const noDisk = unreadable ?? (backup.disks.length > 0 ? undefined : "The backup has no disks.");
  const cancel: Action[] =
    task && phase !== "deleting"
      ? [
          {
            label: "Cancel task",
            icon: XIcon,
            operation: "vm_backup_create",
            run: () => track(`Cancel the task of ${name}`, api("task_cancel", { task })),
          },
        ]
      : [];
  return [
    {
      label: "Restore",
      icon: ArchiveRestoreIcon,
      operation: "vm_backup_restore",
      whyNot: unreadable,
      dialog: <BackupRestoreForm backup={backup} />,
    },
    { ...browseAction(id), whyNot: noDisk },
    {
      label: "Restore a disk",
      icon: HardDriveIcon,
      operation: "vm_backup_restore_disk",
      whyNot: noDisk,
      dialog: <BackupDiskRestoreForm backup={backup} />,
    },
    {
      label: "Attach a disk to a VM",
      icon: HardDriveDownloadIcon,
      operation: "vm_backup_attach_disk",
      whyNot: noDisk,
      dialog: <BackupDiskAttachForm backup={backup} />,
    },
    {
      label: "Verify",
      icon: ShieldCheckIcon,
      operation: "vm_backup_verify",
      whyNot: unreadable,
      run: () => track(`Verify ${name}`, api("vm_backup_verify", { backup: id })),
    },
    {
      label: "Edit",
      icon: PencilIcon,
      operation: "vm_backup_update",
      dialog: <BackupEditForm backup={backup} />,
    },
    ...cancel,
    {
      ...deleteAction({
        object: backup,
        operation: "vm_backup_delete",
        input: { backup: id },
        description: `It holds ${backup.vm_name} as of ${formatDateTime(backup.created_at)}. Other backups are not affected.`,
      }),
      whyNot: backup.protected ? "The backup is pinned." : undefined,
    },
  ];
}
