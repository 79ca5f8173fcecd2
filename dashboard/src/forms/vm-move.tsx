import { useState } from "react";
import { api } from "~/api/client";
import type { Vm } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import { MigrationDialog } from "~/components/MigrationDialog";
import { HostField } from "~/components/object-fields";
import { openDialog } from "~/ui/Dialog";

export function VmMoveForm({ vm }: { vm: Vm }) {
  const [host, setHost] = useState("");

  async function move() {
    const moved = await api("vm_move", { vm: vm.id, body: { host: host || null } });
    if (!moved.migration_task) return moved;
    openDialog(<MigrationDialog vm={vm} taskId={moved.migration_task} />);
    return { task: moved.migration_task };
  }

  return (
    <FormDialog
      title={`Migrate ${vm.name}`}
      description="The VM is not running. Its disks on local storage are copied to the new host, and its LVM disks to that host's LVM pool with the most free space. It cannot start until then."
      submit="Migrate"
      onSubmit={move}
    >
      <HostField label="Destination" value={host} onChange={setHost} />
    </FormDialog>
  );
}
