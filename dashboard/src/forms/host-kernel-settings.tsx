import { api } from "~/api/client";
import type { Host, HostBoot } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { FormDialog } from "~/components/FormDialog";
import { Checkbox } from "~/ui/choice-fields";
import { ListField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

export function KernelSettingsForm({ host, boot }: { host: Host; boot: HostBoot }) {
  const { values, bind } = useForm({ settings: boot.kernel_settings });
  const body = { settings: values.settings ?? [] };
  const merged = useMerge(body, { settings: boot.kernel_settings }, async () => ({
    settings: (await api("host_boot_get", { host: host.id })).kernel_settings ?? [],
  }));
  return (
    <FormDialog
      title={`Edit kernel settings of ${host.name}`}
      onSubmit={async () =>
        api("host_kernel_settings_set", { host: host.id, body: await merged() })
      }
    >
      <ListField
        label="Kernel settings"
        optional
        hint="For example iommu=pt, ixgbe.allow_unsupported_sfp=1. They apply from the next boot."
        {...bind("settings")}
      />
    </FormDialog>
  );
}

export function VmwareToolsForm({ host, boot }: { host: Host; boot: HostBoot }) {
  const { values, bind } = useForm({ enabled: !!boot.vmware_tools });
  return (
    <FormDialog
      title={`Edit VMware Tools support of ${host.name}`}
      onSubmit={() => api("host_vmware_tools_set", { host: host.id, body: values })}
    >
      <Checkbox
        label="Support VMware Tools"
        hint="Applies from the next boot. KVM then opens VMware's I/O ports in all VMs of the host."
        {...bind("enabled")}
      />
    </FormDialog>
  );
}
