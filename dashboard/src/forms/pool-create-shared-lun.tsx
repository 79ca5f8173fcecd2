import type { Iscsi, NvmeTcp, SharedLun } from "~/api/generated/schema";
import { Checkbox, SelectField } from "~/ui/choice-fields";
import { ListField, TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";
import { IscsiFields } from "./pool-iscsi-fields";
import { LunPicker, useLunPicker } from "./pool-lun-picker";

const TRANSPORTS = { iscsi: "iSCSI", nvme_tcp: "NVMe/TCP", adapter: "Fibre Channel or SAS" };

export function useSharedLun() {
  const form = useForm({
    transport: "iscsi" as keyof typeof TRANSPORTS,
    attach: false,
    take_over: false,
  });
  const iscsi = useForm<Iscsi>({ portal: "", target: "" });
  const nvme = useForm<NvmeTcp>({ portals: [], subsystem: "" });
  const { transport, attach, take_over } = form.values;
  const target = {
    iscsi: transport === "iscsi" ? iscsi.values : undefined,
    nvme_tcp: transport === "nvme_tcp" ? nvme.values : undefined,
  };
  const picker = useLunPicker(target, attach);
  const { luns, erase } = picker.choice;
  const settings: SharedLun = { ...target, luns, ...(attach ? { attach, take_over } : { erase }) };
  return { form, iscsi, nvme, picker, settings, whyNot: picker.whyNot };
}

export function SharedLunFields({ form, iscsi, nvme, picker }: ReturnType<typeof useSharedLun>) {
  const { transport, attach } = form.values;
  return (
    <>
      <SelectField label="Transport" choices={TRANSPORTS} {...form.bind("transport")} />
      {transport === "iscsi" && <IscsiFields {...iscsi} />}
      {transport === "nvme_tcp" && (
        <>
          <ListField
            label="Portals"
            placeholder="192.0.2.30, 198.51.100.30"
            hint="One for each path."
            {...nvme.bind("portals")}
          />
          <TextField label="Subsystem NQN" {...nvme.bind("subsystem")} />
        </>
      )}
      <Checkbox
        label="Attach an existing datastore"
        hint="Recovers the volumes of a limiquantix datastore. Choose all of its LUNs."
        value={attach}
        onChange={(next) => {
          form.set({ attach: next, take_over: false });
          picker.set({ luns: [], erase: [] });
        }}
      />
      {attach && (
        <Checkbox
          label="Take over from another cluster"
          hint="If that cluster has not detached the datastore. Its VMs lose their disks at once."
          {...form.bind("take_over")}
        />
      )}
      <LunPicker {...picker} />
    </>
  );
}
