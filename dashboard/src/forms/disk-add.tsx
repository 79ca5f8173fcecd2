import { useUsableItems } from "~/api/access";
import { api } from "~/api/client";
import type { DiskBus, Vm } from "~/api/generated/schema";
import { useProposedPool } from "~/api/storage";
import { finishTasks } from "~/api/tasks";
import { withNewVolume } from "~/api/volumes";
import { EncryptField } from "~/components/EncryptField";
import { FormDialog } from "~/components/FormDialog";
import { PoolField } from "~/components/PoolField";
import { BUS_LABELS } from "~/format/labels";
import { FieldRow } from "~/ui/Field";
import { Checkbox, namedChoices, SelectField } from "~/ui/choice-fields";
import { SizeField } from "~/ui/number-fields";
import { useForm } from "~/ui/use-form";

export function DiskAddForm({ vm }: { vm: Vm }) {
  const volumes = useUsableItems("volume_list", vm.project);
  const first = volumes.find(({ id }) => id === vm.disks.find((disk) => !disk.read_only)?.volume);
  const proposed = useProposedPool();
  const { values, bind } = useForm({
    volume: "",
    size: 10 * 1024,
    pool: first ? (first.pool ?? "") : proposed,
    bus: "" as DiskBus | "",
    read_only: false,
    encrypted: false,
  });
  const unattached = volumes.filter(
    (volume) =>
      !volume.attached_to &&
      (volume.retained_by ?? vm.id) === vm.id &&
      volume.kind !== "folder" &&
      (volume.pool || volume.host === vm.host),
  );

  function add() {
    const { size, pool, bus, read_only } = values;
    const attach = (volume: string) =>
      api("vm_disk_add", { vm: vm.id, body: { volume, bus: bus || null, read_only } });
    if (values.volume) return attach(values.volume);
    const spec = {
      size,
      encrypted: values.encrypted || undefined,
      ...(pool ? { pool } : { host: vm.host }),
    };
    return withNewVolume(vm, spec, async (created) =>
      attach((await finishTasks(created)).object.id),
    );
  }

  return (
    <FormDialog title={`Add disk to ${vm.name}`} submit="Add" onSubmit={add}>
      <SelectField
        label="Volume"
        none="Create a new volume"
        choices={namedChoices(unattached)}
        {...bind("volume")}
      />
      {!values.volume && (
        <FieldRow>
          <SizeField label="Size" {...bind("size")} />
          <PoolField host={vm.host} {...bind("pool")} />
        </FieldRow>
      )}
      <SelectField
        label="Bus"
        none="Default for the guest OS"
        choices={BUS_LABELS}
        {...bind("bus")}
      />
      <Checkbox label="Read-only" {...bind("read_only")} />
      {!values.volume && <EncryptField {...bind("encrypted")} />}
    </FormDialog>
  );
}
