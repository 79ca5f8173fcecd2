import { ArchiveRestoreIcon } from "lucide-react";
import { api } from "~/api/client";
import { describeError } from "~/api/errors";
import type { TrashEntry, TrashRestore, TrashSettings } from "~/api/generated/schema";
import { refreshVms } from "~/api/refresh";
import { FormDialog } from "~/components/FormDialog";
import type { Action } from "~/components/actions";
import { WarningList } from "~/components/notices";
import { NetworkField } from "~/components/object-fields";
import { track } from "~/components/track";
import { plural, sentence } from "~/format/text";
import { InfoDialog, openDialog } from "~/ui/Dialog";
import { Checkbox } from "~/ui/choice-fields";
import { NumberField } from "~/ui/number-fields";
import { useForm } from "~/ui/use-form";
import { NameField } from "./checked-fields";

/** Restoring an object needs the operation that deleted it. */
const DELETED_BY: Partial<Record<TrashEntry["kind"], Action["operation"]>> = {
  vm: "vm_delete",
  volume: "volume_delete",
  image: "image_delete",
  template: "template_delete",
  backup: "vm_backup_delete",
};

export const restoreAction = (entry: TrashEntry): Action => ({
  label: "Restore",
  icon: ArchiveRestoreIcon,
  operation: DELETED_BY[entry.kind],
  dialog: <TrashRestoreForm entry={entry} />,
});

/** Returns what differs from the time of the deletion. */
async function restore({ id, kind }: TrashEntry, body: TrashRestore = {}) {
  const { name, notes = [] } = await api("trash_restore", { entry: id, body });
  if (kind === "vm") refreshVms([id]);
  return notes.map((note) => `${name}: ${sentence(note)}`);
}

function showNotes(notes: string[]) {
  if (notes.length === 0) return;
  openDialog(
    <InfoDialog title="Restored with changes">
      <WarningList title="Changes" items={notes} />
    </InfoDialog>,
  );
}

/** Restores entries as they were, and reports the result in a notification. */
export function restoreAll(entries: TrashEntry[]) {
  async function run() {
    const [notes, failures]: [string[], string[]] = [[], []];
    for (const entry of entries)
      await restore(entry).then(
        (changes) => notes.push(...changes),
        (error: unknown) => failures.push(`${entry.name}: ${describeError(error).message}`),
      );
    showNotes(notes);
    if (failures.length > 0) throw new Error([...failures, "See the Trash page."].join("\n"));
  }
  const name = entries.length === 1 ? entries[0]?.name : plural(entries.length, "object");
  return track(`Restore ${name}`, run());
}

function TrashRestoreForm({ entry }: { entry: TrashEntry }) {
  const { values, bind } = useForm({ name: "", network: "", drop_nics: false });
  const { name, network, drop_nics } = values;
  const body = { name: name || null, network: (!drop_nics && network) || null, drop_nics };
  return (
    <FormDialog
      title={`Restore ${entry.name}`}
      description="The deleted volumes and images that it needs are restored with it."
      submit="Restore"
      onSubmit={async () => showNotes(await restore(entry, body))}
    >
      <NameField
        optional
        placeholder={entry.name}
        hint="By default the former name, with “-restored” if that is taken."
        {...bind("name")}
      />
      {["vm", "template"].includes(entry.kind) && (
        <>
          <Checkbox label="Remove the adapters of deleted networks" {...bind("drop_nics")} />
          {!drop_nics && (
            <NetworkField
              label="Replacement for deleted networks"
              hint="Applies only if no other network has the deleted network's name."
              none="None"
              project={entry.project}
              {...bind("network")}
            />
          )}
        </>
      )}
    </FormDialog>
  );
}

export function TrashSettingsForm({ settings }: { settings: TrashSettings }) {
  const { retention_hours, undo_hours } = settings;
  const { values, bind } = useForm({ retention_hours, undo_hours });
  return (
    <FormDialog
      title="Trash settings"
      description="Present entries keep their expiry. Shortening a period needs the action “destroy”."
      onSubmit={() => api("trash_settings_update", { body: values })}
    >
      <NumberField
        label="Keep deleted objects (days)"
        hint="With 0, deletions are final."
        min={0}
        scale={24}
        {...bind("retention_hours")}
      />
      <NumberField
        label="Keep undo points (hours)"
        hint="With 0, reverts and restores in place are final."
        min={0}
        {...bind("undo_hours")}
      />
    </FormDialog>
  );
}
