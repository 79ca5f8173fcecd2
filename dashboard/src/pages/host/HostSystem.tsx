import { HistoryIcon, RefreshCwIcon, ShieldOffIcon } from "lucide-react";
import { api } from "~/api/client";
import type { Host, HostBoot } from "~/api/generated/schema";
import { POLLED, useApi } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { QueryView } from "~/components/QueryView";
import { type Action, ActionButton, ActionMenu } from "~/components/actions";
import { WarningList } from "~/components/notices";
import { enabledLabel } from "~/format/labels";
import { sentence } from "~/format/text";
import { KernelSettingsForm, VmwareToolsForm } from "~/forms/host-kernel-settings";
import { untilGoingDown } from "~/forms/host-going-down";
import { MissingCopiesNotice, stopSafely } from "~/forms/host-stop";
import { unlockDisksAction } from "~/forms/host-unlock-disks";
import { activateAction } from "~/forms/host-update";
import { recoveryKeyAction, showKey } from "~/forms/recovery-keys";
import { updateHostAction } from "~/pages/hosts/host-actions";
import { Card, Properties } from "~/ui/Card";
import { Status } from "~/ui/Status";
import { HostOptionsCard } from "./HostOptionsCard";
import { HostPerformanceCard } from "./HostPerformanceCard";

export function HostSystem({ host }: { host: Host }) {
  return (
    <QueryView query={useApi("host_boot_get", { host: host.id }, POLLED)}>
      {(boot) => (
        <>
          <WarningList
            title="The version on trial fails these health checks"
            items={boot.failing_checks.map(sentence)}
          />
          <WarningList
            title="The last update could not live-upgrade these VMs"
            items={boot.failed_vm_upgrades ?? []}
          />
          <WarningList title="Boot security has gaps" items={boot.warnings.map(sentence)} />
          <div className="columns">
            <Card
              title="Versions"
              actions={
                <>
                  <ActionButton
                    label="Kernel settings"
                    operation="host_kernel_settings_set"
                    dialog={<KernelSettingsForm host={host} boot={boot} />}
                  />
                  <ActionButton
                    label="VMware Tools"
                    operation="host_vmware_tools_set"
                    dialog={<VmwareToolsForm host={host} boot={boot} />}
                  />
                  <ActionButton {...rollbackAction(host, boot)} />
                  <ActionButton {...updateHostAction(host)} />
                  {boot.staged && boot.platform && !boot.reboot_reason && (
                    <ActionButton {...activateAction(host)} />
                  )}
                </>
              }
            >
              <Properties
                values={{
                  Running: boot.running + (boot.on_trial ? " (on trial)" : ""),
                  Booted: boot.booted,
                  Staged: boot.staged ?? "None",
                  "Needs a reboot": boot.reboot_reason && sentence(boot.reboot_reason),
                  "VMs to upgrade": boot.pending_vm_upgrades || undefined,
                  Previous: boot.previous ?? "None",
                  "Kernel settings": boot.kernel_settings?.join(", ") || "None",
                  "VMware Tools":
                    (host.vmware_tools ? "Supported" : "Not supported") +
                    (!host.vmware_tools === !boot.vmware_tools ? "" : " until the next boot"),
                  "Last rollback": boot.last_rollback,
                  "Trusted signing keys": boot.trusted_keys.length > 0 && (
                    <code>{boot.trusted_keys.join("\n")}</code>
                  ),
                }}
              />
            </Card>
            <Card
              title="Security"
              actions={
                <ActionMenu
                  name="encryption"
                  actions={() => [
                    ...(boot.state_encrypted ? encryptionActions(host) : []),
                    unlockDisksAction(host, boot),
                  ]}
                />
              }
            >
              <Properties
                values={{
                  "Secure Boot": <Protection on={boot.secure_boot} />,
                  "TPM 2.0": <Protection on={boot.tpm} />,
                  "State encryption": <Protection on={boot.state_encrypted} />,
                  "Data encryption": <Protection on={!!boot.data_encrypted} />,
                  "Sealed to PCRs": boot.sealed_pcrs.join(", "),
                  "Open CPU vulnerabilities":
                    host.weaknesses
                      ?.filter(({ open }) => open)
                      .map(({ name }) => name)
                      .join(", ") || "None reported",
                }}
              />
            </Card>
          </div>
          <HostOptionsCard host={host} />
          <HostPerformanceCard host={host} />
        </>
      )}
    </QueryView>
  );
}

function Protection({ on }: { on: boolean }) {
  return <Status tone={on ? "success" : "warning"}>{enabledLabel(on)}</Status>;
}

function rollbackAction({ id, name }: Host, { previous, rollback_blocker }: HostBoot): Action {
  return {
    ...destructiveAction({
      verb: "Roll back",
      name,
      icon: HistoryIcon,
      operation: "host_rollback",
      description: `The host reboots into version ${previous}. Enter maintenance first to keep its VMs running.`,
      losses: [`The running state of every VM on ${name}`],
      children: <MissingCopiesNotice />,
      onSubmit: () =>
        stopSafely({
          title: `Roll back ${name}`,
          host: name,
          send: (force) => untilGoingDown(id, api("host_rollback", { host: id, force })),
        }),
    }),
    whyNot: rollback_blocker ? sentence(rollback_blocker) : undefined,
  };
}

function encryptionActions(host: Host): Action[] {
  const { id, name } = host;
  return [
    recoveryKeyAction(host),
    destructiveAction({
      verb: "Rotate recovery key",
      name: `of ${name}`,
      icon: RefreshCwIcon,
      operation: "host_recovery_key_rotate",
      description: "Replaces the key on all disks of the host, and shows the new one.",
      losses: ["Access with the current recovery key"],
      onSubmit: () => showKey(host, "host_recovery_key_rotate"),
    }),
    destructiveAction({
      verb: "Suspend TPM checks",
      name: `on ${name}`,
      icon: ShieldOffIcon,
      operation: "host_tpm_suspend",
      description: "Use this before changing the firmware or its Secure Boot settings.",
      losses: ["Protection against a modified boot chain, for the next boot"],
      onSubmit: () => api("host_tpm_suspend", { host: id }),
    }),
  ];
}
