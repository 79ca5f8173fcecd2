import {
  CheckIcon,
  PencilIcon,
  PowerIcon,
  RotateCwIcon,
  Trash2Icon,
  UploadIcon,
  WrenchIcon,
  XIcon,
} from "lucide-react";
import { api } from "~/api/client";
import type { Host } from "~/api/generated/schema";
import { destructiveAction } from "~/components/ConfirmDialog";
import type { Action } from "~/components/actions";
import { track } from "~/components/track";
import { HostApproveForm } from "~/forms/host-approve";
import { HostEditForm } from "~/forms/host-edit";
import { HostMaintenanceForm } from "~/forms/host-maintenance";
import { HostPowerForm } from "~/forms/host-power";
import { HostRemoveForm } from "~/forms/host-remove";
import { HostUpdateForm } from "~/forms/host-update";
import { recoveryKeyAction } from "~/forms/recovery-keys";

export function mainHostAction(host: Host): Action {
  if (host.phase === "pending")
    return {
      label: "Approve",
      icon: CheckIcon,
      operation: "host_approve",
      dialog: <HostApproveForm host={host} />,
    };
  const action = { icon: WrenchIcon, operation: "host_maintenance_set" } as const;
  if (!host.maintenance)
    return { ...action, label: "Enter maintenance", dialog: <HostMaintenanceForm host={host} /> };
  return {
    ...action,
    label: "Exit maintenance",
    run: () =>
      track(
        `Exit maintenance on ${host.name}`,
        api("host_maintenance_set", { host: host.id, body: { on: false } }),
      ),
  };
}

export const retryEvacuationAction = (host: Host): Action => ({
  label: "Retry evacuation",
  icon: RotateCwIcon,
  operation: "host_maintenance_set",
  dialog: <HostMaintenanceForm host={host} />,
});

export function hostActions(host: Host): Action[] {
  if (host.phase === "pending")
    return [
      destructiveAction({
        verb: "Reject",
        name: host.name,
        icon: XIcon,
        operation: "host_remove",
        losses: [`The join request of ${host.name}`],
        onSubmit: () => api("host_remove", { host: host.id }),
      }),
    ];
  return [
    {
      label: "Edit",
      icon: PencilIcon,
      operation: "host_rename",
      dialog: <HostEditForm host={host} />,
    },
    updateHostAction(host),
    recoveryKeyAction(host),
    {
      label: "Reboot",
      icon: RotateCwIcon,
      operation: "host_power",
      dialog: <HostPowerForm host={host} action="reboot" />,
    },
    {
      label: "Power off",
      icon: PowerIcon,
      danger: true,
      operation: "host_power",
      dialog: <HostPowerForm host={host} action="power_off" />,
    },
    // The API judges an unforced removal, but an unreachable host can also be removed by force.
    {
      label: "Remove",
      icon: Trash2Icon,
      danger: true,
      operation: host.phase === "silent" ? undefined : "host_remove",
      dialog: <HostRemoveForm host={host} />,
    },
  ];
}

export const updateHostAction = (host: Host): Action => ({
  label: "Update",
  icon: UploadIcon,
  operation: "host_update",
  dialog: <HostUpdateForm host={host} />,
});
