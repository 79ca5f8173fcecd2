import type { Host } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { QueryView } from "~/components/QueryView";
import { VOTING_LABELS } from "~/format/labels";
import { plural } from "~/format/text";
import { formatMib } from "~/format/units";
import { memoryCapacity } from "~/pages/hosts/host-columns";
import { useVmColumns } from "~/pages/vms/vm-columns";
import { Card, Properties } from "~/ui/Card";
import { Status } from "~/ui/Status";
import { Table } from "~/ui/Table";
import { MemoryTierCard } from "./MemoryTierCard";

export function HostSummary({ host }: { host: Host }) {
  const { inventory } = host;
  const kvm = inventory.kvm ? "KVM" : <Status tone="danger">Unavailable</Status>;
  const vms = useApi("vm_list");
  const columns = useVmColumns().filter(({ header }) => header !== "Host");
  return (
    <>
      <div className="columns">
        <Card title="Hardware">
          <Properties
            values={{
              Model: inventory.product,
              Processor: `${inventory.cpu_model}, ${plural(inventory.cpus, "logical CPU")}`,
              Memory: host.witness
                ? formatMib(inventory.memory)
                : `${formatMib(host.memory_promised)} of ${formatMib(memoryCapacity(host))} reserved`,
              "NUMA nodes": host.numa
                ?.map(({ cpus, memory }, index) => {
                  const reserved = formatMib(host.numa_memory_promised?.[index] ?? 0);
                  return `${index}: ${plural(cpus, "CPU")}, ${reserved} of ${formatMib(memory)} reserved`;
                })
                .join("\n"),
              Virtualization: host.witness ? "Not used by a witness" : kvm,
              Addresses: inventory.nics.flatMap((nic) => nic.addresses).join("\n"),
            }}
          />
        </Card>
        <Card title="Membership">
          <Properties
            values={{
              Role: host.voting && VOTING_LABELS[host.voting],
              Type: host.witness ? "Witness: has no VMs, storage or networks" : "Compute host",
              Zone: host.zone ?? "None",
              Version: host.version,
              Fingerprint: <code>{host.fingerprint}</code>,
            }}
          />
        </Card>
      </div>
      {!host.witness && <MemoryTierCard host={host} />}
      {!host.witness && (
        <Card title="Virtual machines">
          <QueryView query={vms}>
            {({ items }) => (
              <Table
                label="Virtual machines"
                rows={items.filter((vm) => vm.host === host.id)}
                columns={columns}
                rowKey={(vm) => vm.id}
                empty="No VMs are assigned to this host."
              />
            )}
          </QueryView>
        </Card>
      )}
    </>
  );
}
