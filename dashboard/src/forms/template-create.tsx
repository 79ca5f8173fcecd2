import { navigate } from "wouter/use-browser-location";
import { useWhyNot, vmSubject } from "~/api/availability";
import { api, apiIn } from "~/api/client";
import type { Os, Vm } from "~/api/generated/schema";
import { useItems } from "~/api/queries";
import { useBounds } from "~/api/settings";
import { finishTasks } from "~/api/tasks";
import { minimumVolumeSize } from "~/api/volumes";
import { FormDialog } from "~/components/FormDialog";
import { ImageField, NetworkField } from "~/components/object-fields";
import { track } from "~/components/track";
import { OS_LABELS } from "~/format/labels";
import { NameField } from "~/forms/checked-fields";
import { paths } from "~/paths";
import { closeDialog } from "~/ui/Dialog";
import { FieldRow } from "~/ui/Field";
import { Checkbox, SelectField } from "~/ui/choice-fields";
import { NumberField, SizeField } from "~/ui/number-fields";
import { whilePageIsOpen } from "~/ui/unload-guard";
import { useForm } from "~/ui/use-form";

export function TemplateCreateForm() {
  const bounds = useBounds();
  const { values, bind } = useForm({
    name: "",
    image: "",
    os: "linux" as Os,
    vcpus: 1,
    memory: 1024,
    diskSize: 20 * 1024,
    network: "",
  });
  const { name, image, os, vcpus, memory, diskSize, network } = values;
  const source = useItems("image_list").find(({ id }) => id === image);
  const settings = { os, vcpus, memory, nics: network ? [{ network }] : [] };
  return (
    <FormDialog
      title="Create template"
      description="To make a template of a VM, choose Convert to template in its menu."
      submit="Create"
      onSubmit={() =>
        api("template_create", { body: { name, image, disk_size: diskSize, settings } })
      }
    >
      <FieldRow>
        <NameField {...bind("name")} />
        <SelectField label="Operating system" choices={OS_LABELS} {...bind("os")} />
      </FieldRow>
      <FieldRow>
        <ImageField kind="disk" {...bind("image")} />
        <SizeField label="Disk size" min={minimumVolumeSize(source)} {...bind("diskSize")} />
      </FieldRow>
      <FieldRow>
        <NumberField label="vCPUs" {...bounds("vcpus")} {...bind("vcpus")} />
        <SizeField label="Memory" {...bounds("memory")} {...bind("memory")} />
      </FieldRow>
      <NetworkField none="None" {...bind("network")} />
    </FormDialog>
  );
}

export function VmConvertForm({ vm }: { vm: Vm }) {
  const { values, bind } = useForm({ name: vm.name, keep: true });
  const title = `Convert ${vm.name} to a template`;
  const isKept = !!vm.snapshots?.length || !["stopped", "failed"].includes(vm.phase);
  const whyNotDeleted = useWhyNot(vmSubject(vm))("vm_delete", "delete");

  async function deleteVmAfter(accepted: unknown) {
    await finishTasks(accepted);
    await finishTasks(api("vm_delete", { vm: vm.id, volumes: 1 }));
  }

  async function convert() {
    const accepted = await apiIn(vm.project, "template_create", {
      body: { name: values.name, vm: vm.id },
    });
    closeDialog();
    navigate(paths.templates);
    void track(title, values.keep ? accepted : whilePageIsOpen(deleteVmAfter(accepted)));
  }

  return (
    <FormDialog
      title={title}
      description="The template gets a copy of the VM's settings and disks, without its TPM state."
      submit="Convert"
      danger={!values.keep}
      onSubmit={convert}
    >
      <NameField label="Template name" {...bind("name")} />
      <Checkbox
        label="Keep the VM"
        hint={
          isKept
            ? "A VM that has snapshots or is not stopped is always kept."
            : (whyNotDeleted ?? "Otherwise the VM is deleted with its volumes after the copy.")
        }
        disabled={isKept || (values.keep && !!whyNotDeleted)}
        {...bind("keep")}
      />
    </FormDialog>
  );
}
