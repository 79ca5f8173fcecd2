import { DatabaseBackupIcon, EraserIcon, PencilIcon, RefreshCwIcon } from "lucide-react";
import { api } from "~/api/client";
import type { BackupLocation, BackupTarget } from "~/api/generated/schema";
import { useApi, useItems } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { ObjectList } from "~/components/ObjectList";
import { PhaseStatus } from "~/components/PhaseStatus";
import { RelativeTime } from "~/components/RelativeTime";
import type { Action } from "~/components/actions";
import { menuColumn, nameColumn, phaseColumn, textColumn } from "~/components/columns";
import { WarningList } from "~/components/notices";
import { track } from "~/components/track";
import { plural, sentence } from "~/format/text";
import { variantName } from "~/format/variants";
import { BackupTargetForm } from "~/forms/backup-target-edit";
import { Status } from "~/ui/Status";
import type { Column } from "~/ui/Table";

const columns: Column<BackupTarget>[] = [
  { ...nameColumn, width: "15%" },
  { ...phaseColumn, width: 170, cell: (target) => <TargetStatus {...target} /> },
  textColumn("Type", ({ location }) => ("nfs" in location ? "NFS" : "S3"), 80),
  textColumn("Location", ({ location }) => address(location)),
  { header: "Options", kind: "wrap", width: 210, cell: describeOptions },
  textColumn("Backups", ({ backups }) => backups, 100),
  {
    header: "Last pruned",
    width: 140,
    cell: ({ pruned_at }) => pruned_at && <RelativeTime at={pruned_at} />,
  },
  menuColumn(targetActions),
];

export const addTargetAction: Action = {
  label: "Add target",
  operation: "backup_target_create",
  dialog: <BackupTargetForm />,
};

export function TargetList() {
  const targets = useApi("backup_target_list");
  return (
    <>
      {targets.data?.items.map(({ id, name, warnings = [] }) => (
        <WarningList key={id} title={`${name} needs attention`} items={warnings.map(sentence)} />
      ))}
      <ObjectList
        noun="target"
        icon={DatabaseBackupIcon}
        query={targets}
        columns={columns}
        empty="Add an NFS export or an S3 bucket. The backups that it already holds are imported."
      />
    </>
  );
}

/** A target that has become unusable stays ready until it is scanned. */
function TargetStatus({ id, phase }: BackupTarget) {
  const last = useItems("vm_backup_list").find(
    (it) => it.target === id && ["ready", "failed"].includes(it.phase),
  );
  if (phase !== "ready" || last?.phase !== "failed") return <PhaseStatus phase={phase} />;
  return (
    <span title={sentence(last.condition?.cause ?? "")}>
      <Status tone="danger">Last backup failed</Status>
    </span>
  );
}

function describeOptions(target: BackupTarget) {
  const { location, upload_mib_per_second: upload, download_mib_per_second: download } = target;
  const lock = "s3" in location && location.s3.object_lock_days;
  const options = [
    lock && `Object lock: ${plural(lock, "day")}`,
    upload && `Upload: ${upload} MiB/s`,
    download && `Download: ${download} MiB/s`,
  ].filter((text) => typeof text === "string");
  return options.length > 0 ? options.map((text) => <div key={text}>{text}</div>) : undefined;
}

function address(location: BackupLocation) {
  if ("nfs" in location) return `${location.nfs.server}:${location.nfs.export}`;
  if (!("s3" in location)) return variantName(location);
  const { endpoint, bucket, prefix } = location.s3;
  return [endpoint.replace(/\/+$/, ""), bucket, prefix].filter(Boolean).join("/");
}

function targetActions(target: BackupTarget): Action[] {
  const { id, name } = target;
  return [
    {
      label: "Edit",
      icon: PencilIcon,
      operation: "backup_target_update",
      dialog: <BackupTargetForm target={target} />,
    },
    {
      label: "Rescan",
      icon: RefreshCwIcon,
      operation: "backup_target_rescan",
      run: () => track(`Rescan ${name}`, api("backup_target_rescan", { target: id })),
    },
    {
      label: "Prune",
      icon: EraserIcon,
      operation: "backup_target_prune",
      run: () => track(`Prune ${name}`, api("backup_target_prune", { target: id })),
    },
    destructiveAction({
      verb: "Remove",
      name,
      operation: "backup_target_delete",
      description: "The data on the target is kept. You need its passphrase to add it again.",
      losses: [`The stored passphrase, and the list of ${plural(target.backups, "backup")}`],
      typedName: name,
      onSubmit: () => api("backup_target_delete", { target: id }),
    }),
  ];
}
