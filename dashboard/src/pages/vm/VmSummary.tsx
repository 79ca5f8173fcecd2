import { Link } from "wouter";
import { useSpansProjects } from "~/api/access";
import type { Vm, VmExit } from "~/api/generated/schema";
import { POLLED, useAllowed, useApi } from "~/api/queries";
import { addressesOf } from "~/api/vm-usage";
import { ObjectLink } from "~/components/ObjectLink";
import { whyNotRunning } from "~/components/PhaseStatus";
import { RelativeTime } from "~/components/RelativeTime";
import { ActionButton } from "~/components/actions";
import { WarningList } from "~/components/notices";
import { ProjectName } from "~/components/ownership";
import { enabledLabel, OS_LABELS, PANIC_LABELS, RESTART_LABELS } from "~/format/labels";
import { humanize, plural, sentence } from "~/format/text";
import { formatDateTime } from "~/format/time";
import { formatBytes, formatMib } from "~/format/units";
import { variantName } from "~/format/variants";
import { editSettingsAction } from "~/forms/vm-settings/VmSettingsSheet";
import { ResourcePoolName } from "~/pages/ResourcePoolsPage";
import { UnsupportedCard } from "~/pages/sites/UnsupportedCard";
import { paths } from "~/paths";
import { Card, Properties } from "~/ui/Card";
import { Notice } from "~/ui/Notice";
import { Status, Tags } from "~/ui/Status";
import { EmptyLine } from "~/ui/placeholders";
import { DisplayPreview } from "./DisplayPreview";
import { GuestReport } from "./GuestReport";
import { MemoryCard } from "./MemoryCard";
import { PendingCard } from "./PendingCard";

export function VmSummary({ vm }: { vm: Vm }) {
  const withHost = useAllowed()("host_list");
  const spans = useSpansProjects();
  const whyNoGuest = whyNotRunning(vm);
  const usage = useApi("vm_usage_list", { filter: `vm:${vm.id}` }, POLLED).data?.items[0];
  const replicas = useApi("replica_list", {}, { ...POLLED, enabled: !!vm.replica_role }).data;
  const replica = replicas?.items.find((it) => it.vm === vm.id);
  const point = replica?.point_at;
  return (
    <>
      {vm.misplaced && <Notice tone="warning" title={sentence(vm.misplaced)} />}
      <WarningList title="The host has unmitigated CPU vulnerabilities" items={vm.open_to ?? []} />
      {vm.phase === "running" && <BottleneckNotice vm={vm.id} />}
      {vm.pending && <PendingCard vm={vm} />}
      <UnsupportedCard replicas={replica ? [replica] : []} />
      <div className="columns">
        <div className="stack">
          <Card title="Details" actions={<ActionButton {...editSettingsAction(vm, "General")} />}>
            <Properties
              values={{
                Project: spans && <ProjectName object={vm} />,
                Host: withHost && <ObjectLink kind="host" id={vm.host} />,
                "Resource pool": withHost && vm.resource_pool && (
                  <ResourcePoolName id={vm.resource_pool} />
                ),
                "Guest OS": OS_LABELS[vm.os ?? "generic"],
                Compute: `${plural(vm.vcpus, "vCPU")}, ${formatMib(vm.memory)}`,
                Devices: `${plural(vm.disks.length, "disk")}, ${plural(vm.nics.length, "network adapter")}`,
                Storage: describeStorage(vm),
                Addresses: addressesOf(vm, usage).join(", "),
                "Last exit": vm.last_exit && describeExit(vm.last_exit),
                "Deletion protection": enabledLabel(vm.deletion_protection),
                Created: formatDateTime(vm.created_at),
                ID: <code>{vm.id}</code>,
                Tags: !!vm.tags?.length && <Tags tags={vm.tags} />,
                Notes: vm.notes,
              }}
            />
          </Card>
          <Card
            title="Availability"
            actions={<ActionButton {...editSettingsAction(vm, "Availability")} />}
          >
            <Properties
              values={{
                "HA protection": <Protection vm={vm} />,
                "After a host failure":
                  vm.unprotected && vm.on_host_loss !== "stay"
                    ? "Wait for the host"
                    : RESTART_LABELS[vm.on_host_loss ?? "restart"],
                "After a crash": RESTART_LABELS[vm.on_crash],
                "After a kernel panic": PANIC_LABELS[vm.on_panic ?? "stay"],
                "When the guest hangs": RESTART_LABELS[vm.on_hang ?? "stay"],
                "Restart priority": humanize(vm.restart_priority ?? "normal"),
                "Start with the host": enabledLabel(vm.autostart),
                "Affinity group": vm.affinity?.together,
                "Anti-affinity group": vm.affinity?.apart,
                Zone: vm.affinity?.zone,
                "Newest recovery point": point && <RelativeTime at={point} />,
                "Last failover": vm.failover && formatDateTime(vm.failover.at),
              }}
            />
          </Card>
        </div>
        <div className="stack">
          <Card
            title="Display"
            actions={
              <Link className="button" href={paths.vm(vm.id, "console")}>
                Open console
              </Link>
            }
          >
            <DisplayPreview key={`${vm.generation} ${vm.phase}`} vm={vm} />
          </Card>
          <Card title="Guest agent">
            {whyNoGuest ? <EmptyLine>{whyNoGuest}</EmptyLine> : <GuestReport vm={vm} />}
          </Card>
          <MemoryCard vm={vm} usage={usage} />
        </div>
      </div>
    </>
  );
}

function Protection({ vm: { unprotected, phase } }: { vm: Vm }) {
  if (!unprotected)
    return ["stopped", "suspended", "failed"].includes(phase) ? (
      <Status tone="neutral">Active once the VM runs</Status>
    ) : (
      <Status tone="success">Active</Status>
    );
  return (
    <div>
      <Status tone="warning">Not protected</Status>
      <div className="muted">{sentence(unprotected)}</div>
    </div>
  );
}

function describeStorage({ storage }: Vm) {
  if (!storage?.provisioned_bytes) return undefined;
  const provisioned = `${formatBytes(storage.provisioned_bytes)} provisioned`;
  if (storage.used_bytes == null) return provisioned;
  return `${formatBytes(storage.used_bytes)} used, ${provisioned}`;
}

function describeExit(exit: VmExit) {
  if (typeof exit === "string") return humanize(exit);
  if ("vmm_error" in exit) return exit.vmm_error.message;
  return "process_died" in exit ? `The VMM exited: ${exit.process_died.status}` : variantName(exit);
}

function BottleneckNotice({ vm }: { vm: string }) {
  const found = useApi("vm_diagnosis", { vm }, POLLED).data;
  if (!found || found.bottleneck === "none" || found.bottleneck === "unknown") return null;
  const details = (
    <Link className="button" href={paths.vm(vm, "charts")}>
      Show diagnosis
    </Link>
  );
  return <Notice tone="warning" title={sentence(found.verdict)} action={details} />;
}
