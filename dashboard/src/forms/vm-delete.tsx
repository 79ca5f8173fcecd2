import { useState } from "react";
import { navigate } from "wouter/use-browser-location";
import { api } from "~/api/client";
import { planned } from "~/api/costs";
import type { Vm } from "~/api/generated/schema";
import { useItems } from "~/api/queries";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { track } from "~/components/track";
import { plural } from "~/format/text";
import { paths } from "~/paths";
import { closeDialog } from "~/ui/Dialog";
import { Checkbox } from "~/ui/choice-fields";

export function VmDeleteForm({ vm }: { vm: Vm }) {
  const [withVolumes, setWithVolumes] = useState(false);
  const attached = useItems("volume_list").filter(({ id }) =>
    vm.disks.some((disk) => disk.volume === id && !disk.read_only),
  );
  const request = { vm: vm.id, volumes: withVolumes ? 1 : undefined };

  async function remove() {
    const removal = await api("vm_delete", request);
    closeDialog();
    if (location.pathname.startsWith(`${paths.vms}/`)) navigate(paths.vms);
    void track(`Delete ${vm.name}`, removal);
  }

  return (
    <ConfirmDialog
      title={`Delete ${vm.name}`}
      submit="Delete"
      requests={[planned("vm_delete", request)]}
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
