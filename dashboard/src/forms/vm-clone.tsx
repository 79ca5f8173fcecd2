import { navigate } from "wouter/use-browser-location";
import { api } from "~/api/client";
import type { Vm } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import { PoolField, poolRequest } from "~/components/PoolField";
import { HostField } from "~/components/object-fields";
import { toObjectName } from "~/format/text";
import { NameField } from "~/forms/checked-fields";
import { paths } from "~/paths";
import { FieldRow } from "~/ui/Field";
import { Checkbox } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";

export function VmCloneForm({ vm, snapshot }: { vm: Vm; snapshot?: string }) {
  const { values, bind } = useForm({
    name: toObjectName(`${vm.name}-clone`),
    pool: "",
    host: "",
    renew: false,
  });
  const source = snapshot
    ? ` from snapshot ${snapshot}`
    : vm.phase === "running"
      ? " as they are now, while the VM keeps running"
      : "";

  async function clone() {
    const made = await api("vm_clone", {
      vm: vm.id,
      body: {
        name: values.name,
        ...poolRequest(values.pool),
        host: values.host || null,
        snapshot,
        new_disk_identities: values.renew || undefined,
      },
    });
    navigate(paths.vm(made.vm.id));
    return made;
  }

  return (
    <FormDialog
      title={`Clone ${vm.name}`}
      description={`The clone gets a full copy of the disks${source}.`}
      submit="Clone"
      onSubmit={clone}
    >
      <NameField {...bind("name")} />
      <FieldRow>
        <PoolField same="Same as the source" host={vm.host} {...bind("pool")} />
        <HostField {...bind("host")} />
      </FieldRow>
      {vm.disks.some((disk) => !!disk.serial || !!disk.wwn) && (
        <Checkbox
          label="New disk serial numbers and WWNs"
          hint="A guest that finds its file systems by them no longer boots."
          {...bind("renew")}
        />
      )}
    </FormDialog>
  );
}
