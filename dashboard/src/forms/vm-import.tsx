import { keepPreviousData, useMutation } from "@tanstack/react-query";
import { useState } from "react";
import { navigate } from "wouter/use-browser-location";
import { useOwnItems } from "~/api/access";
import { api } from "~/api/client";
import type { DiskBus, NicModel, VmImport } from "~/api/generated/schema";
import { useApi, useItems } from "~/api/queries";
import { useBounds } from "~/api/settings";
import { useProposedPool } from "~/api/storage";
import { FormDialog } from "~/components/FormDialog";
import { chosenPool, PoolField } from "~/components/PoolField";
import { TimeZoneField } from "~/components/TimeZoneField";
import { ErrorNotice, WarningList } from "~/components/notices";
import { HostField, ImageField, NetworkField } from "~/components/object-fields";
import { BUS_LABELS, NIC_MODEL_LABELS, OS_LABELS } from "~/format/labels";
import { freeName, sentence, toObjectName } from "~/format/text";
import { formatBytes } from "~/format/units";
import { NameField } from "~/forms/checked-fields";
import { paths } from "~/paths";
import { DropZone } from "~/ui/DropZone";
import { FieldRow } from "~/ui/Field";
import { Notice } from "~/ui/Notice";
import { Checkbox, SelectField } from "~/ui/choice-fields";
import { NumberField, SizeField } from "~/ui/number-fields";
import { useForm } from "~/ui/use-form";
import { UploadProgress } from "~/upload/UploadProgress";
import { bundle } from "~/upload/tar";
import { uploadImage } from "~/upload/uploads";
import { AntiSpoofingQuestion } from "./import-anti-spoofing";
import { OvfPropertyFields } from "./ovf-properties";

export function VmImportForm({ imageId = "" }: { imageId?: string }) {
  const bounds = useBounds();
  const [image, setImage] = useState(imageId);
  const [chosen, setChosen] = useState({ vm: "", configuration: "" });
  const ova = useItems("image_list").find(({ id }) => id === image);
  const project = ova?.shared ? undefined : ova?.project;
  const first = ova?.appliance;
  const vms = first ? [first, ...(first.other_vms ?? [])] : [];
  const appliance = vms.find(({ name }) => name === chosen.vm) ?? first;
  const configurations = appliance?.configurations ?? [];
  const configuration =
    configurations.find(({ id }) => id === chosen.configuration) ??
    configurations.find((it) => it.default);
  const hardware = configuration ?? appliance;
  const { values, bind } = useForm({
    name: toObjectName(appliance?.name ?? ""),
    os: appliance?.os ?? "generic",
    firmware: appliance?.firmware ?? "efi",
    vcpus: hardware?.vcpus ?? 1,
    memory: hardware?.memory ?? 1024,
    bus: "" as DiskBus | "",
    nic_model: "" as NicModel | "",
    time_zone: "",
    host: "",
    pool: useProposedPool(),
    new_identity: false,
    vmware_tools: true,
    anti_spoofing: undefined as boolean | undefined,
  });
  const sources = [...new Set(hardware?.nics.map((nic) => nic.network))];
  const [mapping, setMapping] = useState(new Map<string, string>());
  const [properties, setProperties] = useState(new Map<string, string>());
  const uploaded = useOwnItems("image_list").filter(({ phase }) => phase !== "uploading");
  const upload = useMutation({
    // An interrupted upload keeps its name, so that it resumes.
    mutationFn: (file: File) =>
      uploadImage(file, { name: freeName(toObjectName(file.name), uploaded), kind: "ova" }),
    onSuccess: ({ id }) => setImage(id),
  });
  const { vmware_tools, pool, ...fields } = values;
  const body: VmImport = {
    ...fields,
    no_vmware_tools: !vmware_tools,
    bus: values.bus || null,
    nic_model: values.nic_model || null,
    time_zone: values.time_zone || null,
    host: values.host || null,
    ...chosenPool(pool),
    source_vm: vms.length > 1 ? appliance?.name : null,
    configuration: configuration?.id,
    networks: Object.fromEntries([...mapping].filter(([source]) => sources.includes(source))),
  };
  // Property values may be passwords, so they stay out of the query cache.
  const preview = useApi(
    "vm_import_preview",
    { image, body },
    { enabled: Boolean(appliance && values.name), placeholderData: keepPreviousData },
  );
  const resolved = [...properties.keys()].map((key) => preview.data?.property_warnings?.[key]);
  const warnings = (preview.data?.warnings ?? appliance?.warnings ?? []).filter(
    (warning) => !resolved.includes(warning),
  );

  async function importVm() {
    const known = [...properties].filter(([key]) =>
      appliance?.properties?.some((property) => property.key === key),
    );
    const made = await api("vm_import", {
      image,
      body: { ...body, properties: Object.fromEntries(known) },
    });
    navigate(paths.vm(made.vm.id));
    return made;
  }

  return (
    <FormDialog
      title="Import OVA"
      description="Creates a stopped VM from an export of vSphere, Workstation or VirtualBox."
      submit="Import"
      onSubmit={importVm}
    >
      {!image && !upload.isPending && (
        <DropZone
          label="Drop an OVA here, or browse"
          hint="For an OVF export or a VMware VM’s folder, select all of its files. You can also choose an uploaded OVA below."
          onFile={upload.mutate}
          combine={bundle}
        />
      )}
      <UploadProgress />
      <ErrorNotice error={upload.error} />
      <ImageField
        kind="ova"
        project={project}
        value={image}
        onChange={setImage}
        hint={
          hardware
            ? `Disks: ${hardware.disks.map((disk) => formatBytes(disk.virtual_bytes)).join(", ") || "none"}`
            : undefined
        }
      />
      {appliance && (
        <>
          {vms.length > 1 && (
            <SelectField
              label="Source VM"
              choices={vms.map(({ name }) => ({ value: name, label: name }))}
              value={appliance.name}
              onChange={(vm) => setChosen({ ...chosen, vm })}
            />
          )}
          {configuration && (
            <SelectField
              label="Configuration"
              hint={configuration.description || undefined}
              choices={configurations.map(({ id, label }) => ({ value: id, label }))}
              value={configuration.id}
              onChange={(id) => setChosen({ ...chosen, configuration: id })}
            />
          )}
          <FieldRow>
            <NameField {...bind("name")} />
            <SelectField label="Guest OS" choices={OS_LABELS} {...bind("os")} />
          </FieldRow>
          <FieldRow>
            <NumberField label="vCPUs" {...bounds("vcpus")} {...bind("vcpus")} />
            <SizeField label="Memory" {...bounds("memory")} {...bind("memory")} />
          </FieldRow>
          <FieldRow>
            <PoolField host={values.host} {...bind("pool")} />
            <HostField {...bind("host")} />
          </FieldRow>
          <FieldRow>
            <SelectField
              label="Firmware"
              choices={{ efi: "UEFI", bios: "BIOS" }}
              {...bind("firmware")}
            />
            <SelectField
              label="Disk bus"
              none="Closest to the source"
              choices={BUS_LABELS}
              {...bind("bus")}
            />
            <SelectField
              label="Adapter model"
              none="Closest to the source"
              choices={NIC_MODEL_LABELS}
              {...bind("nic_model")}
            />
          </FieldRow>
          <TimeZoneField none="UTC (Windows needs a choice)" {...bind("time_zone")} />
          {sources.map((source) => (
            <NetworkField
              key={source}
              project={project}
              label={`Network for “${source}”`}
              value={mapping.get(source) ?? ""}
              onChange={(network) => setMapping(new Map(mapping).set(source, network))}
            />
          ))}
          {sources.length > 0 && <AntiSpoofingQuestion {...bind("anti_spoofing")} />}
          <Checkbox
            label="Generate new MAC addresses and UUID"
            hint="Select this if the source VM will keep running."
            {...bind("new_identity")}
          />
          <Checkbox
            label="Keep VMware Tools and guestinfo working"
            hint="Applies if the source has them and all hosts support them."
            {...bind("vmware_tools")}
          />
          <OvfPropertyFields
            properties={appliance.properties ?? []}
            defaults={new Map(Object.entries(configuration?.defaults ?? {}))}
            value={properties}
            onChange={setProperties}
          />
          {preview.error && sources.every((source) => mapping.get(source)) && (
            <Notice tone="warning" title="The import would fail">
              {preview.error.message}
            </Notice>
          )}
          <WarningList title="The import changes these settings" items={warnings.map(sentence)} />
        </>
      )}
    </FormDialog>
  );
}
