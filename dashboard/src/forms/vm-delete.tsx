import { useState } from "react";
import { navigate } from "wouter/use-browser-location";
import type { Vm } from "~/api/generated/schema";
import { useItems } from "~/api/queries";
import { DeleteDialog } from "~/components/DeleteDialog";
import { plural } from "~/format/text";
import { paths } from "~/paths";
import { Checkbox } from "~/ui/choice-fields";

export function VmDeleteForm({ vm }: { vm: Vm }) {
  const [withVolumes, setWithVolumes] = useState(false);
  const attached = useItems("volume_list").filter(({ id }) =>
    vm.disks.some((disk) => disk.volume === id && !disk.read_only),
  );
  return (
    <DeleteDialog
      object={vm}
      operation="vm_delete"
      input={{ vm: vm.id, volumes: withVolumes ? 1 : undefined }}
      erasesData={withVolumes}
      onAccepted={() => location.pathname.startsWith(`${paths.vms}/`) && navigate(paths.vms)}
    >
      {attached.length > 0 && (
        <Checkbox
          label={`Also delete ${plural(attached.length, "volume")}`}
          hint="Volumes that you keep hold their current data and can be attached to another VM."
          value={withVolumes}
          onChange={setWithVolumes}
        />
      )}
    </DeleteDialog>
  );
}
