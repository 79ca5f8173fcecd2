import { CableIcon, GaugeIcon, PlusIcon, UnplugIcon } from "lucide-react";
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
import { DiskBusForm } from "~/forms/device-type";
import { DiskAddForm } from "~/forms/disk-add";
import { IoLimitsForm } from "~/forms/io-limits";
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
    menuColumn((row) => [...volumeActions(row), ...diskActions(vm, row.disk, row.name)], "volume"),
  ];
  return (
    <Card
      title="Disks"
      actions={
        <ActionButton
          label="Add disk"
          icon={PlusIcon}
          operation="vm_disk_add"
          subject={vmSubject(vm)}
          dialog={<DiskAddForm vm={vm} />}
        />
      }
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

function diskActions(vm: Vm, disk: Disk, name: string): Action[] {
  const target = { vm: vm.id, volume: disk.volume };
  return [
    {
      label: "Set I/O limits",
      icon: GaugeIcon,
      operation: "vm_disk_update",
      dialog: (
        <IoLimitsForm
          name={name}
          limits={disk.limits}
          save={(limits) => api("vm_disk_update", { ...target, body: { limits } })}
        />
      ),
    },
    {
      label: "Change bus",
      icon: CableIcon,
      operation: "vm_pending_disk_set",
      dialog: <DiskBusForm vm={vm} disk={disk} name={name} />,
    },
    destructiveAction({
      verb: "Detach",
      name,
      icon: UnplugIcon,
      operation: "vm_disk_remove",
      // The API does not say which read-only disks come from a backup.
      description: disk.read_only
        ? "Unmount the disk in the guest first. If it was attached from a backup, its temporary volume is deleted. Any other volume is kept."
        : "The volume and its data are kept. Unmount the disk in the guest first.",
      losses: [`Access to ${name} from ${vm.name}`],
      onSubmit: () => api("vm_disk_remove", target),
    }),
  ];
}
