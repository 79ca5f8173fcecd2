import { LockIcon, MonitorOffIcon } from "lucide-react";
import { lazy } from "react";
import { useWhyNot } from "~/api/availability";
import type { Vm, VmPhase } from "~/api/generated/schema";
import { ConsoleLogButton } from "~/console/ConsoleLogButton";
import { useUrlState } from "~/hooks/use-url-state";
import { Segmented } from "~/ui/choice-fields";
import { EmptyState } from "~/ui/placeholders";

const DisplayConsole = lazy(() => import("~/console/DisplayConsole"));
const SerialConsole = lazy(() => import("~/console/SerialConsole"));

const WITH_PROCESS: VmPhase[] = ["starting", "running", "paused", "stopping", "suspending"];

export function VmConsole({ vm }: { vm: Vm }) {
  const type = useUrlState("type", "display");
  const whyNot = useWhyNot()("vm_serial");
  if (whyNot)
    return (
      <EmptyState icon={LockIcon} title="The console is unavailable">
        {whyNot}
      </EmptyState>
    );
  if (vm.host_unreachable)
    return (
      <EmptyState icon={MonitorOffIcon} title="The VM's host is unreachable">
        The console connects when the host returns or the VM restarts on another host.
      </EmptyState>
    );
  if (!WITH_PROCESS.includes(vm.phase))
    return (
      <EmptyState
        icon={MonitorOffIcon}
        title="The VM is not running"
        action={<ConsoleLogButton vm={vm} />}
      >
        The console connects as soon as the VM starts. The log has its last serial output.
      </EmptyState>
    );

  const Console = vm.display && type.value === "display" ? DisplayConsole : SerialConsole;
  return (
    <Console
      vm={vm}
      switcher={
        vm.display && (
          <Segmented
            label="Console type"
            choices={{ display: "Display", serial: "Serial" }}
            {...type}
          />
        )
      }
    />
  );
}
