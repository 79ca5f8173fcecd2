import { useState } from "react";
import { useUsableItems } from "~/api/access";
import { api } from "~/api/client";
import type { VmBackup, VmRestore } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { PoolField, poolRequest } from "~/components/PoolField";
import { ConditionNotice, WarningList } from "~/components/notices";
import { HostField, NetworkField } from "~/components/object-fields";
import { sentence } from "~/format/text";
import { formatDateTime } from "~/format/time";
import { NameField } from "~/forms/checked-fields";
import { InfoDialog, openDialog } from "~/ui/Dialog";
import { FieldRow } from "~/ui/Field";
import { Checkbox, namedChoices, RadioCards, SelectField } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";

export function BackupRestoreForm({ backup }: { backup: VmBackup }) {
  const original = useApi("vm_get", { vm: backup.vm });
  const vm = original.isError ? undefined : original.data;
  const { values, bind } = useForm({
    mode: "new" as "new" | "in_place",
    name: original.isError ? backup.vm_name : `${backup.vm_name.slice(0, 54)}-restored`,
    host: "",
    pool: "",
    keep_identity: false,
    delete_replaced: false,
    instant: false,
    without_nics: false,
    with_folders: true,
  });
  const [mapping, setMapping] = useState(new Map<string, string>());
  const [groupMapping, setGroupMapping] = useState(new Map<string, string>());
  const groups = useUsableItems("security_group_list", backup.project);
  const { name, host, pool, keep_identity, instant, with_folders } = values;
  const without_nics = values.without_nics && values.mode === "new";
  const delete_replaced = values.delete_replaced && !instant;
  const replaced = values.mode === "in_place" ? vm : undefined;
  const time = formatDateTime(backup.created_at);
  const body: VmRestore = {
    ...poolRequest(pool),
    instant,
    settings: { nics: without_nics ? [] : undefined, folders: with_folders ? undefined : [] },
    networks: Object.fromEntries([...mapping].filter(([, network]) => network && !without_nics)),
    ...(values.mode === "in_place"
      ? { in_place: true, delete_replaced }
      : { name, host: host || null, keep_identity }),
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
    return started;
  }

  return (
    <ConfirmDialog
      title={`Restore ${backup.vm_name}`}
      description={`From the backup of ${time}.`}
      submit="Restore"
      danger={!!replaced}
      losses={
        replaced
          ? [
              `The current virtual hardware, UEFI variables and TPM state of ${replaced.name}`,
              ...(delete_replaced ? [`All changes to its disks since ${time}`] : []),
            ]
          : []
      }
      typedName={replaced?.name}
      onSubmit={restore}
    >
      <ConditionNotice condition={backup.condition} />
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
              : "By default, they are detached and kept."
          }
          disabled={instant}
          {...bind("delete_replaced")}
          value={delete_replaced}
        />
      ) : (
        <Checkbox
          label="Keep the MAC addresses, IP addresses and UUID"
          hint="Select this if the original VM no longer exists."
          {...bind("keep_identity")}
        />
      )}
      <WarningList title="Warnings" items={warnings.map(sentence)} />
    </ConfirmDialog>
  );
}
