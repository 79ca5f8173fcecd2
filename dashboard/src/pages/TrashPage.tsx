import { SettingsIcon, Trash2Icon } from "lucide-react";
import { api } from "~/api/client";
import { PURGE_MAX } from "~/api/generated/bounds";
import type { TrashEntry } from "~/api/generated/schema";
import { POLLED, useApi } from "~/api/queries";
import { useWhyNotDestroy } from "~/api/trash";
import { destructiveAction } from "~/components/ConfirmDialog";
import { ObjectList } from "~/components/ObjectList";
import { Page } from "~/components/Page";
import { RelativeTime } from "~/components/RelativeTime";
import { ActionButton } from "~/components/actions";
import { menuColumn, nameColumn, textColumn } from "~/components/columns";
import { humanize, sentence } from "~/format/text";
import { formatHours } from "~/format/time";
import { formatBytes } from "~/format/units";
import { restoreAction, TrashSettingsForm } from "~/forms/trash";
import { Notice } from "~/ui/Notice";
import type { Column } from "~/ui/Table";
import { abbreviate } from "./vms/apply-to-all";

const kindOf = ({ kind }: TrashEntry) => (kind === "vm" ? "VM" : humanize(kind));

const columns: Column<TrashEntry>[] = [
  nameColumn,
  textColumn("Type", kindOf, 100),
  textColumn("Volumes", ({ volumes }) => volumes?.join(", ")),
  {
    header: "Size",
    width: 100,
    cell: ({ size_bytes }) => size_bytes > 0 && formatBytes(size_bytes),
    sortKey: ({ size_bytes }) => size_bytes,
  },
  {
    header: "Deleted",
    width: 140,
    cell: ({ deleted_at }) => <RelativeTime at={deleted_at} />,
    sortKey: ({ deleted_at }) => deleted_at,
  },
  textColumn("By", ({ deleted_by }) => deleted_by, 120),
  {
    header: "Expires",
    width: 140,
    cell: ({ expires_at, held }) =>
      held ? <span title={sentence(held)}>Held: {held}</span> : <RelativeTime at={expires_at} />,
    sortKey: ({ expires_at }) => expires_at,
  },
];

export function TrashPage() {
  const query = useApi("trash_list", {}, POLLED);
  const settings = useApi("trash_settings_get").data;
  const whyNotDestroy = useWhyNotDestroy();
  const entries = query.data?.items ?? [];
  const destroyable = entries.filter((entry) => !whyNotDestroy(entry));
  const whyNotEmpty = entries[0] ? whyNotDestroy(entries[0]) : "The trash is empty.";
  const unavailable =
    settings?.available === false ? "The trash needs 0.7.0 or later on all hosts." : undefined;
  const hours = unavailable ? 0 : settings?.retention_hours;
  const actions = (entry: TrashEntry) => [
    restoreAction(entry),
    {
      ...purgeAction("Purge", entry.name, [entry], entry.name),
      whyNot: whyNotDestroy(entry),
    },
  ];
  return (
    <Page
      title="Trash"
      description={hours ? `Deleted objects can be restored for ${formatHours(hours)}.` : undefined}
      actions={
        <>
          <ActionButton
            label="Settings"
            icon={SettingsIcon}
            operation="trash_settings_update"
            whyNot={unavailable}
            dialog={settings && <TrashSettingsForm settings={settings} />}
          />
          <ActionButton
            {...purgeAction("Empty", "the trash", destroyable, "empty")}
            whyNot={destroyable.length === 0 ? whyNotEmpty : undefined}
          />
        </>
      }
    >
      {hours === 0 && (
        <Notice tone="warning" title="Deletions are final">
          {unavailable ?? "The retention is set to 0."}
        </Notice>
      )}
      <ObjectList
        noun="deleted object"
        icon={Trash2Icon}
        query={query}
        columns={[...columns, menuColumn(actions)]}
        defaultOrder="-Deleted"
        empty="Deleted VMs, volumes, templates, images and backups appear here."
      />
    </Page>
  );
}

/** Names the entries, so that an object that is deleted meanwhile stays restorable. */
function purgeAction(verb: string, name: string, entries: TrashEntry[], typedName: string) {
  const describe = (entry: TrashEntry) =>
    `${kindOf(entry)} ${entry.name}${entry.volumes ? `, with ${entry.volumes.join(", ")}` : ""}`;
  async function onSubmit() {
    const tasks = [];
    for (let first = 0; first < entries.length; first += PURGE_MAX) {
      const ids = entries.slice(first, first + PURGE_MAX).map(({ id }) => id);
      tasks.push((await api("trash_empty", { body: { entries: ids } })).task);
    }
    return { tasks };
  }
  return destructiveAction({
    verb,
    name,
    operation: "trash_empty",
    description: "This cannot be undone.",
    losses: abbreviate(entries.map(describe)),
    typedName,
    onSubmit,
  });
}
