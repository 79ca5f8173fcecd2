// The fields for a VM's disks and NICs.

import { PlusIcon } from "lucide-react";
import { useUsableItems } from "~/api/access";
import { useWhyNot } from "~/api/availability";
import { SCSI_CONTROLLERS, SCSI_TARGETS } from "~/api/generated/bounds";
import type { Vm } from "~/api/generated/schema";
import { useItems } from "~/api/queries";
import { proposedNetwork, useProposedPool } from "~/api/storage";
import { EncryptField } from "~/components/EncryptField";
import { LOCAL, PoolField } from "~/components/PoolField";
import { hasAddresses, LSI_TARGET_MAX } from "~/format/hardware";
import { BUS_LABELS, NIC_MODEL_LABELS } from "~/format/labels";
import { formatMib } from "~/format/units";
import { Button } from "~/ui/Button";
import { FieldRow } from "~/ui/Field";
import { CheckboxGroup, namedChoices } from "~/ui/choice-fields";
import { ListField } from "~/ui/text-fields";
import { type Bind, useSetting } from "./controls";
import { CheckSetting, NumberSetting, SelectSetting, TextSetting } from "./controls";
import { DeviceCard } from "./DeviceCard";
import type { Part } from "./draft";
import type { Editor } from "./use-editor";
import { diskHasQueues, type DiskValues, nicHasQueues, type NicValues, randomMac } from "./values";

const BY_OS = "Default for the guest OS";

const hasDisk = (vm: Vm) => vm.disks.some((disk) => !disk.read_only);

export function DiskList({ editor }: { editor: Editor }) {
  const { vm, disks } = editor.draft;
  const volumes = useItems("volume_list");
  const volumeOf = (id?: string) => volumes.find((volume) => volume.id === id);
  const proposed = useProposedPool();
  const pool = hasDisk(vm) ? "" : proposed || LOCAL;
  return (
    <div className="list-editor">
      {disks.map((disk) => {
        const bind = editor.bindDisk(disk);
        const volume = volumeOf(disk.key);
        return (
          <DeviceCard
            key={disk.key}
            part={disk}
            editor={editor}
            detail={volume && formatMib(volume.size) + (disk.values.read_only ? ", read-only" : "")}
            removed={bind("removed")}
            verb="Detach"
            // The API does not say which read-only disks come from a backup.
            loss={`Unmount the disk in the guest first. The volume is kept${disk.values.read_only ? ", unless it was attached from a backup" : ""}.`}
            more={<DiskDetails disk={disk} bind={bind} />}
          >
            {!disk.current && <NewDiskFields editor={editor} disk={disk} />}
            <SelectSetting
              hint={disk.edited.includes("bus") && "The guest needs a driver for this bus."}
              none={disk.current ? undefined : BY_OS}
              choices={BUS_LABELS}
              {...bind("bus")}
            />
          </DeviceCard>
        );
      })}
      <Button icon={PlusIcon} onClick={() => editor.add("disks", { pool })}>
        Add disk
      </Button>
    </div>
  );
}

function NewDiskFields({ editor, disk }: { editor: Editor; disk: Part<DiskValues> }) {
  const { vm } = editor.draft;
  const bind = editor.bindDisk(disk);
  const plain = <Key extends "pool" | "encrypted">(key: Key) => {
    const { value, onChange } = bind(key);
    return { value, onChange };
  };
  const mayCreate = !useWhyNot({ kind: "vm", id: vm.id })("volume_create");
  const unattached = useUsableItems("volume_list", vm.project).filter(
    (volume) =>
      !volume.attached_to &&
      (volume.retained_by ?? vm.id) === vm.id &&
      volume.kind !== "folder" &&
      (volume.pool || volume.host === vm.host),
  );
  return (
    <>
      <SelectSetting
        none={mayCreate ? "Create a new volume" : undefined}
        choices={namedChoices(unattached)}
        {...bind("volume")}
      />
      {mayCreate && !disk.values.volume && (
        <>
          <FieldRow>
            <NumberSetting label="Size" unit="MiB" {...bind("size")} />
            <PoolField
              same={hasDisk(vm) ? "Same as the first disk" : "Automatic"}
              host={vm.host}
              {...plain("pool")}
            />
          </FieldRow>
          <EncryptField {...plain("encrypted")} />
        </>
      )}
      <CheckSetting {...bind("read_only")} />
    </>
  );
}

function DiskDetails({ disk, bind }: { disk: Part<DiskValues>; bind: Bind<DiskValues> }) {
  // The API cannot reset these values once they are set.
  const automatic = (key: keyof DiskValues) => (disk.current?.[key] ? undefined : "Automatic");
  return (
    <>
      <FieldRow>
        <NumberSetting
          label="Throughput"
          unit="bytes/s"
          none="Unlimited"
          {...bind("bytes_per_second")}
        />
        <NumberSetting label="IOPS" none="Unlimited" {...bind("operations_per_second")} />
      </FieldRow>
      <FieldRow>
        <TextSetting {...bind("vendor")} />
        <TextSetting {...bind("product")} />
      </FieldRow>
      <FieldRow>
        <TextSetting hint="The guest can find its file systems by this." {...bind("serial")} />
        <TextSetting hint="16 or 32 hexadecimal digits." {...bind("wwn")} />
      </FieldRow>
      <FieldRow>
        <SelectSetting
          hint="Databases can depend on the size with which their files were created."
          none={automatic("physical_sector_size")}
          choices={{ 512: "512 bytes", 4096: "4096 bytes" }}
          {...bind("physical_sector_size")}
        />
        {diskHasQueues(disk.values) && (
          <NumberSetting none={automatic("queues")} {...bind("queues")} />
        )}
      </FieldRow>
      {hasAddresses(disk.values.bus) && (
        <FieldRow>
          <NumberSetting
            label="Controller"
            none="Automatic"
            {...SCSI_CONTROLLERS}
            {...bind("controller")}
          />
          <NumberSetting
            label="Target"
            none="Automatic"
            {...SCSI_TARGETS}
            {...(disk.values.bus !== "pvscsi" && { max: LSI_TARGET_MAX })}
            {...bind("target")}
          />
        </FieldRow>
      )}
    </>
  );
}

export function NicList({ editor }: { editor: Editor }) {
  const { vm, nics } = editor.draft;
  const networks = useUsableItems("network_list", vm.project);
  const add = () =>
    editor.add("nics", {
      mac: randomMac(),
      network: proposedNetwork(networks),
      anti_spoofing: true,
    });
  return (
    <div className="list-editor">
      {nics.map((nic) => {
        const bind = editor.bindNic(nic);
        return (
          <DeviceCard
            key={nic.key}
            part={nic}
            editor={editor}
            removed={bind("removed")}
            verb="Remove"
            loss="The guest loses its connections through this adapter."
            more={<NicDetails nic={nic} bind={bind} project={vm.project} />}
          >
            <FieldRow>
              <SelectSetting choices={namedChoices(networks)} {...bind("network")} />
              <SelectSetting
                hint={
                  nic.current &&
                  nic.edited.includes("model") &&
                  "Windows sees a new adapter, and keeps a static address with the old one."
                }
                none={nic.current ? undefined : BY_OS}
                choices={NIC_MODEL_LABELS}
                {...bind("model")}
              />
            </FieldRow>
            {!nic.current && <TextSetting optional={false} {...bind("mac")} />}
            <CheckSetting label="Connected" {...bind("connected")} />
          </DeviceCard>
        );
      })}
      <Button icon={PlusIcon} onClick={add}>
        Add adapter
      </Button>
    </div>
  );
}

function NicDetails({
  nic,
  bind,
  project,
}: {
  nic: Part<NicValues>;
  bind: Bind<NicValues>;
  project?: string;
}) {
  const groups = namedChoices(useUsableItems("security_group_list", project));
  const { hint, ...chosen } = useSetting(
    {
      ...bind("security_groups"),
      label: "Security groups",
      hint: "Without a security group, all connections are allowed.",
    },
    (ids) => ids.map((id) => groups.find((it) => it.value === id)?.label ?? id).join(", "),
  );
  const addresses = useSetting(
    {
      ...bind("addresses"),
      label: "Additional guest addresses",
      hint: "Addresses or prefixes that the guest uses besides an assigned address.",
    },
    (list) => list.join(", "),
  );
  return (
    <>
      <div className="field">
        <CheckboxGroup inline choices={groups} {...chosen} />
        <small>{hint}</small>
      </div>
      <ListField optional {...addresses} />
      <CheckSetting
        label="Anti-spoofing"
        hint="Drops forged traffic. Turn off for routers and nested hypervisors."
        {...bind("anti_spoofing")}
      />
      <FieldRow>
        <NumberSetting
          none="None"
          hint="With 1, Linux names the adapter eno1."
          {...bind("acpi_index")}
        />
        <TextSetting hint="Requires an index." {...bind("acpi_label")} />
      </FieldRow>
      {nicHasQueues(nic.values) && (
        <NumberSetting none={nic.current?.queues ? undefined : "Automatic"} {...bind("queues")} />
      )}
    </>
  );
}
