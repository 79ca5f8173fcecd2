import { api } from "~/api/client";
import type { Host, HostBoot } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import { ListField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

export function KernelSettingsForm({ host, boot }: { host: Host; boot: HostBoot }) {
  const { values, bind } = useForm({ settings: boot.kernel_settings });
  const body = { settings: values.settings ?? [] };
  return (
    <FormDialog
      title={`Edit kernel settings of ${host.name}`}
      onSubmit={() => api("host_kernel_settings_set", { host: host.id, body })}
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
