import type { Host, HostDisk } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { ListCard } from "~/components/ListCard";
import { sentence } from "~/format/text";
import { formatBytes } from "~/format/units";
import type { Column } from "~/ui/Table";

const columns: Column<HostDisk>[] = [
  { header: "Device", width: 120, cell: ({ disk }) => <strong>{disk.name}</strong> },
  { header: "Model", cell: ({ disk }) => disk.model },
  { header: "Stable ID", kind: "wrap", cell: ({ id }) => id && <code>{id}</code> },
  { header: "Size", width: 110, cell: ({ disk }) => formatBytes(disk.size_bytes) },
  {
    header: "Contents",
    kind: "wrap",
    cell: ({ disk, unusable }) => (
      <>
        {disk.content}
        {unusable && <small>{sentence(unusable)}</small>}
      </>
    ),
  },
];

export function HostDisks({ host }: { host: Host }) {
  return (
    <ListCard
      title="Disks"
      description={
        host.witness
          ? "The disks of a witness cannot be part of a pool."
          : "Spare disks can form a replicated pool or an LVM thin pool."
      }
      query={useApi("host_disk_list", { host: host.id })}
      columns={columns}
      empty="The host reports no disks."
    />
  );
}
