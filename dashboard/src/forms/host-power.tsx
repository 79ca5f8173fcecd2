import { api } from "~/api/client";
import type { Host, LostVm, PowerAction } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { QueryView } from "~/components/QueryView";
import { humanize } from "~/format/text";
import { untilGoingDown } from "./host-going-down";
import { MissingCopiesNotice, stopSafely } from "./host-stop";

export function HostPowerForm({ host, action }: { host: Host; action: PowerAction }) {
  const query = useApi("host_loss_get", { host: host.id });
  const { vms = [], decides = true } = query.data ?? {};
  const losses = [
    ...(decides ? [] : ["The cluster's quorum, until the host is back"]),
    ...vms.map((vm) => `The running state of ${vm.name}, which shuts down and ${fate(vm, action)}`),
  ];
  const title = `${humanize(action)} ${host.name}`;
  const send = (force?: 1) =>
    untilGoingDown(host.id, api("host_power", { host: host.id, force, body: { action } }));
  return (
    <ConfirmDialog
      title={title}
      submit={humanize(action)}
      losses={losses}
      onSubmit={() => stopSafely({ title, host: host.name, send })}
    >
      <MissingCopiesNotice />
      <QueryView query={query}>
        {() => (
          <p>
            {vms.length > 0
              ? "Enter maintenance first to keep the VMs running."
              : "No VMs are running on this host."}
          </p>
        )}
      </QueryView>
    </ConfirmDialog>
  );
}

/** A protected VM fails over once its host has been down for some seconds. */
function fate({ on }: LostVm, action: PowerAction) {
  if (!on) return "stays down until the host is back";
  return action === "reboot" ? `restarts on ${on} or on this host` : `restarts on ${on}`;
}
