import { useState } from "react";
import { navigate } from "wouter/use-browser-location";
import { api } from "~/api/client";
import type { Vm } from "~/api/generated/schema";
import { useItems } from "~/api/queries";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { track } from "~/components/track";
import { plural } from "~/format/text";
import { VM_DELETION_LOSS } from "~/pages/vms/power-verbs";
import { volumeLoss } from "~/pages/volumes/volume-actions";
import { paths } from "~/paths";
import { closeDialog } from "~/ui/Dialog";
import { Checkbox } from "~/ui/choice-fields";

export function VmDeleteForm({ vm }: { vm: Vm }) {
  const [withVolumes, setWithVolumes] = useState(false);
  const attached = useItems("volume_list").filter(({ id }) =>
    vm.disks.some((disk) => disk.volume === id && !disk.read_only),
  );
  const snapshots = vm.snapshots?.length;
  const volumes = withVolumes ? attached : [];

  async function remove() {
    const removal = await api("vm_delete", { vm: vm.id, volumes: withVolumes ? 1 : undefined });
    closeDialog();
    if (location.pathname.startsWith(`${paths.vms}/`)) navigate(paths.vms);
    void track(`Delete ${vm.name}`, removal);
  }

  return (
    <ConfirmDialog
      title={`Delete ${vm.name}`}
      submit="Delete"
      losses={[
        `${VM_DELETION_LOSS} ${vm.name}`,
        ...(snapshots ? [`Its ${plural(snapshots, "snapshot")}`] : []),
        ...volumes.map(volumeLoss),
      ]}
      typedName={withVolumes ? vm.name : undefined}
      onSubmit={remove}
    >
      {attached.length > 0 && (
        <Checkbox
          label={`Also delete ${plural(attached.length, "volume")}`}
          hint="Volumes that you keep hold their current data and can be attached to another VM."
          value={withVolumes}
          onChange={setWithVolumes}
        />
      )}
    </ConfirmDialog>
  );
}
