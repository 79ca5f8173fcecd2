import { NetworkIcon } from "lucide-react";
import { api } from "~/api/client";
import type { Network } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { ObjectList } from "~/components/ObjectList";
import { Page } from "~/components/Page";
import { CreateButton } from "~/components/actions";
import {
  createdColumn,
  linkColumn,
  menuColumn,
  phaseColumn,
  textColumn,
} from "~/components/columns";
import { moveToProjectAction, sharingAction } from "~/components/ownership";
import { createNetworkAction } from "~/forms/create-actions";
import { editNetworkAction } from "~/forms/network-edit";
import { paths } from "~/paths";
import type { Column } from "~/ui/Table";
import { NETWORK_TYPES, networkSummary, networkType } from "./network-types";

const columns: Column<Network>[] = [
  { ...linkColumn(paths.network), phoneWidth: "auto" },
  { ...phaseColumn, phoneWidth: 96 },
  textColumn("Type", (network) => NETWORK_TYPES[networkType(network)].label, 120),
  { ...textColumn("Configuration", networkSummary), phoneWidth: "auto" },
  textColumn("Adapters", (network) => network.nics, 110),
  createdColumn,
  menuColumn(networkActions, "network"),
];

export function NetworksPage() {
  return (
    <Page
      title="Networks"
      description="The segments that VMs connect to."
      actions={<CreateButton {...createNetworkAction} />}
    >
      <ObjectList
        noun="network"
        icon={NetworkIcon}
        query={useApi("network_list")}
        columns={columns}
        empty="Connect VMs to your LAN or a VLAN, or give them a private subnet."
      />
    </Page>
  );
}

function networkActions(network: Network) {
  const { id, name } = network;
  return [
    editNetworkAction(network),
    sharingAction("network", network),
    moveToProjectAction("network", network),
    destructiveAction({
      name,
      operation: "network_delete",
      losses: [`The network ${name}, with any DHCP reservations, port forwards and VPN clients`],
      onSubmit: () => api("network_delete", { network: id }),
    }),
  ];
}
