import { lazy, Suspense } from "react";
import { vmSubject } from "~/api/availability";
import type { Vm } from "~/api/generated/schema";
import { ObjectLink } from "~/components/ObjectLink";
import { ActionButton } from "~/components/actions";
import { WarningList } from "~/components/notices";
import { formatUtcOffset, hotplugSlots } from "~/format/hardware";
import { CPU_MODEL_LABELS, FIRMWARE_LABELS, enabledLabel } from "~/format/labels";
import { sentence } from "~/format/text";
import { formatMib } from "~/format/units";
import { editSettingsAction } from "~/forms/vm-settings/VmSettingsSheet";
import { Card, Properties } from "~/ui/Card";
import { CdromsCard } from "./CdromsCard";
import { CloudInitCard } from "./CloudInitCard";
import { DisksCard } from "./DisksCard";
import { NicsCard } from "./NicsCard";
import { PciCard } from "./PciCard";
import { PendingCard } from "./PendingCard";
import { WindowsCard } from "./WindowsCard";

const GuestinfoCard = lazy(async () => ({
  default: (await import("./GuestinfoCard")).GuestinfoCard,
}));

export function VmHardware({ vm }: { vm: Vm }) {
  const { boot } = vm;
  const bootProperties =
    "kernel" in boot
      ? {
          Kernel: <ObjectLink kind="image" id={boot.kernel.kernel} />,
          "Command line": boot.kernel.cmdline,
        }
      : {
          Firmware:
            "firmware" in boot && boot.firmware.secure_boot
              ? "UEFI with Secure Boot"
              : FIRMWARE_LABELS[vm.firmware ?? "uefi"],
        };
  return (
    <>
      <WarningList title="Check these settings" items={(vm.warnings ?? []).map(sentence)} />
      {vm.pending && <PendingCard vm={vm} />}
      <div className="columns">
        <Card
          title="CPU and memory"
          actions={
            <ActionButton subject={vmSubject(vm)} {...editSettingsAction(vm, "CPU and memory")} />
          }
        >
          <Properties
            values={{
              vCPUs: vm.vcpus,
              "Cores per socket": vm.cores_per_socket,
              Memory: formatMib(vm.memory),
              "vCPU hot-add": vm.vcpus_max ? `Up to ${vm.vcpus_max}` : "Disabled",
              "Memory hot-add": vm.memory_max ? `Up to ${formatMib(vm.memory_max)}` : "Disabled",
              "Home NUMA node": vm.home_nodes?.join(", "),
              "Default queues": vm.default_queues,
            }}
          />
        </Card>
        <Card
          title="Platform"
          actions={<ActionButton subject={vmSubject(vm)} {...editSettingsAction(vm, "Boot")} />}
        >
          <Properties
            values={{
              "Machine type":
                vm.machine + (vm.next_machine ? `, ${vm.next_machine} from the next boot` : ""),
              ...bootProperties,
              "Serial number": vm.serial,
              "CPU model": CPU_MODEL_LABELS[vm.cpu],
              "Nested virtualization": enabledLabel(vm.nested_virtualization),
              "Hot-plug slots": hotplugSlots(vm),
              "I/O threads per disk": vm.io_threads ?? 1,
              TPM: enabledLabel(vm.tpm),
              Display: enabledLabel(vm.display),
              "USB tablet": vm.display && enabledLabel(!!vm.usb_tablet),
              Clock: formatUtcOffset(vm.rtc_offset_seconds ?? 0),
            }}
          />
        </Card>
      </div>
      <DisksCard vm={vm} />
      <NicsCard vm={vm} />
      <div className="columns">
        <CdromsCard vm={vm} />
        <PciCard vm={vm} />
      </div>
      {vm.windows ? <WindowsCard vm={vm} settings={vm.windows} /> : <CloudInitCard vm={vm} />}
      {(!!vm.vmware_tools || !!vm.guestinfo_keys) && (
        <Suspense>
          <GuestinfoCard vm={vm} />
        </Suspense>
      )}
    </>
  );
}
