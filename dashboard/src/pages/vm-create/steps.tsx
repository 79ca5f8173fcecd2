import { useEffect, useRef, useState } from "react";
import { useOwnItems, useSpansProjects, useUsableItems, useWorkingProject } from "~/api/access";
import { useItems, useNames } from "~/api/queries";
import { minimumVolumeSize } from "~/api/volumes";
import { EncryptField } from "~/components/EncryptField";
import { PoolField, useUsablePools } from "~/components/PoolField";
import { TimeZoneField } from "~/components/TimeZoneField";
import { ActionButton } from "~/components/actions";
import { HostField, ImageField, NetworkField } from "~/components/object-fields";
import { ProjectName } from "~/components/ownership";
import { BUS_LABELS, enabledLabel, FIRMWARE_LABELS, OS_LABELS } from "~/format/labels";
import { plural } from "~/format/text";
import { formatMib } from "~/format/units";
import { NameField } from "~/forms/checked-fields";
import { CloudInitFields } from "~/forms/cloud-init-fields";
import { uploadImageAction } from "~/forms/create-actions";
import { bindNew } from "~/forms/vm-settings/controls";
import {
  DisplayField,
  FirmwareFields,
  NestedField,
  ProtectionField,
  SizeFields,
  TpmField,
} from "~/forms/vm-settings/sections";
import { Properties } from "~/ui/Card";
import { FieldRow } from "~/ui/Field";
import { Checkbox, type Choice, RadioCards, SelectField } from "~/ui/choice-fields";
import { SizeField } from "~/ui/number-fields";
import { TextField } from "~/ui/text-fields";
import type { FormState } from "~/ui/use-form";
import { UploadProgress } from "~/upload/UploadProgress";
import { type BootSource, type Draft, hasDisk } from "./draft";

const SOURCES: Choice<BootSource>[] = [
  {
    value: "iso",
    label: "Install from an ISO",
    detail: "Boot an installer from the CD-ROM drive.",
  },
  { value: "disk", label: "Copy a disk image", detail: "Start from a cloud or template image." },
  { value: "kernel", label: "Direct kernel boot", detail: "Load a Linux kernel without firmware." },
  { value: "none", label: "No media", detail: "Boot from the network, or add media later." },
];

export function GeneralStep({ values, bind }: FormState<Draft>) {
  const taken = useOwnItems("vm_list");
  return (
    <>
      <NameField placeholder="web-01" taken={taken} {...bind("name")} />
      <SelectField
        label="Guest OS"
        hint="Selects virtual hardware for which the guest has drivers."
        choices={OS_LABELS}
        {...bind("os")}
      />
      {values.os.startsWith("windows") && (
        <TimeZoneField none="Default (UTC)" {...bind("timeZone")} />
      )}
      <HostField hint="Automatic placement follows the cluster's policy." {...bind("host")} />
    </>
  );
}

/** Selects an image that is uploaded during this step, or else the only one of its kind. */
function useProposedImage({ values: { source, image }, set }: FormState<Draft>) {
  const [openedAt] = useState(() => Date.now());
  const all = useUsableItems("image_list").filter(
    ({ kind, phase }) => kind === source && phase === "ready",
  );
  const uploaded = all.findLast(({ created_at }) => created_at >= openedAt);
  const proposed = (uploaded ?? (all.length === 1 ? all[0] : undefined))?.id;
  const applied = useRef("");
  useEffect(() => {
    if (!proposed || (image && proposed === applied.current)) return;
    applied.current = proposed;
    set({ source, image: proposed });
  });
}

export function BootStep(form: FormState<Draft>) {
  const { values, bind, set } = form;
  const { source } = values;
  useProposedImage(form);
  return (
    <>
      <RadioCards
        label="How should the VM boot?"
        columns
        choices={SOURCES}
        value={source}
        onChange={(next) => set({ source: next, image: "" })}
      />
      {source !== "none" && (
        <ImageField
          kind={source}
          value={bind("image").value}
          onChange={(image) => set({ source, image })}
        />
      )}
      {source === "kernel" && (
        <>
          <ImageField kind="initrd" none="None" {...bind("initrd")} />
          <TextField label="Kernel command line" optional {...bind("cmdline")} />
        </>
      )}
      {source !== "none" && (
        <div>
          <ActionButton {...uploadImageAction} />
        </div>
      )}
      <UploadProgress />
    </>
  );
}

export function ComputeStep(form: FormState<Draft>) {
  const bind = bindNew(form);
  return (
    <>
      <SizeFields bind={bind} />
      <DisplayField bind={bind} />
      {form.values.source !== "kernel" && (
        <FirmwareFields firmware={bind("firmware")} secureBoot={bind("secure_boot")} />
      )}
      <TpmField bind={bind} />
      <NestedField bind={bind} />
    </>
  );
}

export function DevicesStep({ values, bind }: FormState<Draft>) {
  const image = useItems("image_list").find(({ id }) => id === values.image);
  return (
    <>
      {values.source !== "disk" && <Checkbox label="Create a disk" {...bind("withDisk")} />}
      {hasDisk(values) && (
        <FieldRow>
          <SizeField label="Disk size" min={minimumVolumeSize(image)} {...bind("diskSize")} />
          <PoolField host={values.host} {...bind("pool")} />
        </FieldRow>
      )}
      {hasDisk(values) && <EncryptField {...bind("encrypted")} />}
      {hasDisk(values) && (
        <SelectField
          label="Bus"
          hint="Choose SATA for a guest without VirtIO or NVMe drivers."
          none="Default for the guest OS"
          choices={BUS_LABELS}
          {...bind("bus")}
        />
      )}
      <NetworkField none="No network" {...bind("network")} />
    </>
  );
}

export function LoginStep(form: FormState<Draft>) {
  return (
    <>
      <Checkbox
        label="Configure the guest with cloud-init"
        hint="A cloud image has no password, so you need an SSH key or user data to log in."
        {...form.bind("withCloudInit")}
      />
      {form.values.withCloudInit && (
        <>
          <TextField
            label="User name"
            placeholder="The image's default user"
            optional
            {...form.bind("user")}
          />
          <CloudInitFields
            form={form}
            userDataHint="A #cloud-config document or a script. It is never shown again."
          />
        </>
      )}
    </>
  );
}

export function ReviewStep(form: FormState<Draft>) {
  const { values, bind } = form;
  const spans = useSpansProjects();
  const project = useWorkingProject();
  const host = useNames("host_list").get(values.host) ?? "Automatic";
  const image = useNames("image_list").get(values.image) ?? "No media";
  const pool = useUsablePools().find(({ id }) => id === values.pool)?.name ?? "local storage";
  const network = useNames("network_list").get(values.network) ?? "None";
  return (
    <>
      <Properties
        values={{
          Name: values.name,
          Project: spans && <ProjectName object={{ project }} />,
          "Guest OS": OS_LABELS[values.os],
          Host: host,
          "Boot source": image,
          Firmware: values.source === "kernel" ? "None" : FIRMWARE_LABELS[values.firmware],
          "Secure Boot":
            values.source !== "kernel" &&
            values.firmware === "uefi" &&
            values.secure_boot &&
            "Enabled",
          TPM: values.tpm && "Enabled",
          Compute: `${plural(values.vcpus, "vCPU")}, ${formatMib(values.memory)}`,
          "Nested virtualization": values.nested_virtualization && "Enabled",
          Disk: hasDisk(values) ? `${formatMib(values.diskSize)} on ${pool}` : "None",
          Encryption: hasDisk(values) && values.encrypted && "Enabled",
          Network: network,
          "cloud-init": values.source === "disk" && enabledLabel(values.withCloudInit),
        }}
      />
      <ProtectionField bind={bindNew(form)} />
      <Checkbox label="Start the VM and open its console" {...bind("start")} />
    </>
  );
}
