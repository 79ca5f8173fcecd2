import type { Vm } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { addressesOf, useVmUsage } from "~/api/vm-usage";
import { QueryView } from "~/components/QueryView";
import { useAllVmColumns } from "~/pages/vms/vm-columns";
import { Card } from "~/ui/Card";
import { type Column, Table } from "~/ui/Table";

const SHARED_COLUMNS = ["Name", "Project", "Status", "Host"];

export function ConnectedVms({ network }: { network: string }) {
  const usage = useVmUsage();
  const all = useAllVmColumns();
  const nicsOf = (vm: Vm) => vm.nics.filter((nic) => nic.network === network);
  const addresses = (vm: Vm) => addressesOf({ nics: nicsOf(vm) }, usage.get(vm.id)).join(", ");
  const macs = (vm: Vm) => nicsOf(vm).map((nic) => nic.mac);
  const columns: Column<Vm>[] = [
    ...all.filter(({ header }) => SHARED_COLUMNS.includes(header)),
    {
      header: "Addresses",
      kind: "wrap",
      phoneWidth: "auto",
      cell: (vm) => addresses(vm) || undefined,
    },
    { header: "MAC address", kind: "wrap", width: 180, cell: (vm) => macs(vm).join(", ") },
    ...all.filter(({ kind }) => kind === "control"),
  ];
  return (
    <Card title="Connected VMs">
      <QueryView query={useApi("vm_list")}>
        {({ items }) => (
          <Table
            label="Connected VMs"
            rows={items.filter((vm) => nicsOf(vm).length > 0)}
            columns={columns}
            rowKey={(vm) => vm.id}
            empty="No VM is connected to this network."
          />
        )}
      </QueryView>
    </Card>
  );
}
