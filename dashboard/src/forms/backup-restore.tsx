import { useState } from "react";
import { useUsableItems } from "~/api/access";
import { api } from "~/api/client";
import type { VmBackup, VmRestore } from "~/api/generated/schema";
import { useApi, useItems } from "~/api/queries";
import { withUndo } from "~/api/tasks";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { PoolField, poolRequest } from "~/components/PoolField";
import { ActionButton } from "~/components/actions";
import { ConditionNotice, WarningList } from "~/components/notices";
import { HostField, NetworkField } from "~/components/object-fields";
import { sentence } from "~/format/text";
import { formatDateTime } from "~/format/time";
import { NameField } from "~/forms/checked-fields";
import { undoRevert } from "~/forms/snapshot-revert";
import { restoreAction } from "~/forms/trash";
import { InfoDialog, openDialog } from "~/ui/Dialog";
import { FieldRow } from "~/ui/Field";
import { Notice } from "~/ui/Notice";
import { Checkbox, namedChoices, RadioCards, SelectField } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";

export function BackupRestoreForm({ backup }: { backup: VmBackup }) {
  const original = useApi("vm_get", { vm: backup.vm });
  const vm = original.isError ? undefined : original.data;
  const deleted = useItems("trash_list").find(({ id }) => id === backup.vm);
  const { values, bind } = useForm({
    mode: "new" as "new" | "in_place",
    name: original.isError ? backup.vm_name : `${backup.vm_name.slice(0, 54)}-restored`,
    host: "",
    pool: "",
    identity: "",
    delete_replaced: false,
    instant: false,
    without_nics: false,
    with_folders: true,
  });
  const [mapping, setMapping] = useState(new Map<string, string>());
  const [groupMapping, setGroupMapping] = useState(new Map<string, string>());
  const groups = useUsableItems("security_group_list", backup.project);
  const { name, host, pool, identity, instant, with_folders } = values;
  const without_nics = values.without_nics && values.mode === "new";
  const delete_replaced = values.delete_replaced && !instant;
  const replaced = values.mode === "in_place" ? vm : undefined;
  const time = formatDateTime(backup.created_at);
  const periods = useApi("trash_settings_get").data;
  const hasTrash = !!periods?.available && periods.retention_hours > 0;
  const fate = `All changes to its disks since ${time} ${hasTrash ? "go to the trash" : "are lost"}.`;
  const body: VmRestore = {
    ...poolRequest(pool),
    instant,
    settings: { nics: without_nics ? [] : undefined, folders: with_folders ? undefined : [] },
    networks: Object.fromEntries([...mapping].filter(([, network]) => network && !without_nics)),
    ...(values.mode === "in_place"
      ? { in_place: true, delete_replaced }
      : {
          name,
          host: host || null,
          keep_identity: identity === "keep",
          copy: identity === "copy",
        }),
  };
  const mappedGroups = [...groupMapping].filter(([, group]) => group && !without_nics);
  const mapped = {
    backup: backup.id,
    body: { restore: body, security_groups: Object.fromEntries(mappedGroups) },
  };
  // The name does not affect the warnings, so typing it sends no requests.
  const unnamed = { ...body, name: body.in_place ? undefined : `preview-${backup.id}` };
  const preview = useApi("vm_backup_restore_preview", {
    ...mapped,
    body: { ...mapped.body, restore: unnamed },
  });
  const warnings = preview.data?.warnings ?? [];

  async function restore() {
    const started = await (mappedGroups.length > 0
      ? api("vm_backup_restore_mapped", mapped)
      : api("vm_backup_restore", { backup: backup.id, body }));
    if (started.warnings.some((warning) => !warnings.includes(warning)))
      openDialog(
        <InfoDialog title={`Restoring ${started.vm.name}`}>
          <WarningList title="Warnings" items={started.warnings.map(sentence)} />
        </InfoDialog>,
      );
    return replaced ? withUndo(started, () => undoRevert(replaced)) : started;
  }

  return (
    <ConfirmDialog
      title={`Restore ${backup.vm_name}`}
      description={`From the backup of ${time}.${replaced ? " It replaces the disks, virtual hardware, UEFI variables and TPM state." : ""}`}
      submit="Restore"
      danger={!!replaced}
      requests={
        replaced && [
          {
            operation: "vm_backup_restore_mapped",
            parameters: { backup: backup.id },
            body: JSON.stringify(mapped.body),
          },
        ]
      }
      typedName={replaced?.name}
      onSubmit={restore}
    >
      <ConditionNotice condition={backup.condition} />
      {deleted && (
        <Notice
          tone="info"
          title={`${deleted.name} is in the trash`}
          action={<ActionButton {...restoreAction(deleted)} label="Restore that VM" />}
        >
          That state can be newer than the backup. To use the backup, restore it as a copy.
        </Notice>
      )}
      <RadioCards
        label="Destination"
        columns
        choices={[
          { value: "new", label: "New VM", detail: "The original VM is not changed." },
          {
            value: "in_place",
            label: "In place",
            detail: original.isError ? "The original VM was not found." : "The VM must be stopped.",
            disabled: !vm,
          },
        ]}
        {...bind("mode")}
      />
      {!replaced && <NameField {...bind("name")} />}
      <FieldRow>
        <PoolField
          same={replaced ? "Same as the current disks" : "Same as the original"}
          host={replaced?.host ?? host}
          {...bind("pool")}
        />
        {!replaced && <HostField {...bind("host")} />}
      </FieldRow>
      {!replaced && backup.networks.length > 0 && (
        <Checkbox
          label="Restore without network adapters"
          hint="Lets you inspect the VM without a conflict with the original."
          {...bind("without_nics")}
        />
      )}
      {[...new Set(without_nics ? [] : backup.networks)].map((source) => (
        <NetworkField
          key={source}
          label={`Network for “${source}”`}
          hint={
            replaced
              ? undefined
              : "While the original VM exists, the adapter is disconnected unless you choose a network."
          }
          none="The original, or one with its name"
          project={vm?.project}
          value={mapping.get(source) ?? ""}
          onChange={(network) => setMapping(new Map(mapping).set(source, network))}
        />
      ))}
      {(without_nics ? [] : (backup.security_groups ?? [])).map((source) => (
        <SelectField
          key={source}
          label={`Security group for “${source}”`}
          none="The original, or one with its name"
          choices={namedChoices(groups)}
          value={groupMapping.get(source) ?? ""}
          onChange={(group) => setGroupMapping(new Map(groupMapping).set(source, group))}
        />
      ))}
      {backup.folders && (
        <Checkbox
          label={`Restore the shared folders: ${backup.folders.join(", ")}`}
          hint="Each becomes a new volume, and no present folder is deleted. An instant restore waits for them."
          {...bind("with_folders")}
        />
      )}
      <Checkbox
        label="Instant restore"
        hint="The VM can start at once. Until its disks are copied, it needs the backup target and cannot be backed up, snapshotted or migrated."
        {...bind("instant")}
      />
      {replaced ? (
        <Checkbox
          label="Delete the replaced volumes"
          hint={
            instant
              ? "An instant restore keeps them, because it has not checked the backup yet."
              : delete_replaced
                ? fate
                : "By default, they are detached and kept."
          }
          disabled={instant}
          {...bind("delete_replaced")}
          value={delete_replaced}
        />
      ) : (
        <SelectField
          label="MAC addresses, IP addresses and UUID"
          hint="By default, a lost VM of this cluster returns as the same VM, with its ID. Otherwise the new VM is a copy."
          none="Automatic"
          choices={{ keep: "Keep those of the original", copy: "New, as a copy" }}
          {...bind("identity")}
        />
      )}
      <WarningList title="Warnings" items={warnings.map(sentence)} />
    </ConfirmDialog>
  );
}
