import { UnplugIcon } from "lucide-react";
import { vmSubject } from "~/api/availability";
import { api } from "~/api/client";
import type { Disk, Vm, Volume } from "~/api/generated/schema";
import { useItems } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { type Action, ActionButton } from "~/components/actions";
import { menuColumn } from "~/components/columns";
import { diskDevice, formatBus } from "~/format/hardware";
import { formatPciAddress } from "~/format/pci";
import { formatLimits } from "~/format/units";
import { editSettingsAction } from "~/forms/vm-settings/VmSettingsSheet";
import { volumeActions } from "~/pages/volumes/volume-actions";
import {
  volumeLocationColumn,
  volumeNameColumn,
  volumeSizeColumn,
  volumeUsedColumn,
} from "~/pages/volumes/volume-columns";
import { Card } from "~/ui/Card";
import { type Column, Table } from "~/ui/Table";

export function DisksCard({ vm }: { vm: Vm }) {
  const volumes = useItems("volume_list");
  const rows = vm.disks.flatMap((disk) =>
    volumes.filter(({ id }) => id === disk.volume).map((volume) => ({ ...volume, disk })),
  );
  const columns: Column<Volume & { disk: Disk }>[] = [
    volumeNameColumn,
    volumeSizeColumn,
    volumeUsedColumn,
    volumeLocationColumn,
    {
      header: "Bus",
      kind: "wrap",
      cell: ({ disk }) => formatBus(disk) + (disk.read_only ? ", read-only" : ""),
    },
    {
      header: "Physical sector",
      cell: ({ disk: { physical_sector_size: bytes } }) =>
        bytes ? `${bytes} bytes` : "From storage",
    },
    {
      header: "PCI address",
      cell: ({ disk }) => formatPciAddress(vm, diskDevice(disk, vm.disks.indexOf(disk))),
    },
    { header: "I/O limits", cell: ({ disk }) => formatLimits(disk.limits) },
    menuColumn((row) => [...volumeActions(row), detachAction(vm, row.disk, row.name)], "volume"),
  ];
  return (
    <Card
      title="Disks"
      actions={<ActionButton subject={vmSubject(vm)} {...editSettingsAction(vm, "Disks")} />}
    >
      <Table
        label="Disks"
        rows={rows}
        columns={columns}
        empty={vm.disks.length === 0 ? "No disks are attached." : undefined}
      />
    </Card>
  );
}

/** Unlike the sheet, this can also hot-remove a disk that the VM has booted with. */
function detachAction(vm: Vm, disk: Disk, name: string): Action {
  return destructiveAction({
    verb: "Detach",
    name,
    icon: UnplugIcon,
    operation: "vm_disk_remove",
    // The API does not say which read-only disks come from a backup.
    description: disk.read_only
      ? "Unmount the disk in the guest first. If it was attached from a backup, its temporary volume is deleted. Any other volume is kept."
      : "The volume and its data are kept. Unmount the disk in the guest first.",
    losses: [`Access to ${name} from ${vm.name}`],
    onSubmit: () => api("vm_disk_remove", { vm: vm.id, volume: disk.volume }),
  });
}
