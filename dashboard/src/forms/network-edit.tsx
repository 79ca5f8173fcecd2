import { PencilIcon } from "lucide-react";
import { useClusterAction } from "~/api/access";
import { api } from "~/api/client";
import type { Network, NetworkUpdate } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { FormDialog } from "~/components/FormDialog";
import type { Action } from "~/components/actions";
import { plural } from "~/format/text";
import { Checkbox } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";
import { NameField } from "./checked-fields";
import { NetworkFields, type NetworkValues, useUplinkNames } from "./network-create";

export const editNetworkAction = (network: Network): Action => ({
  label: "Edit",
  icon: PencilIcon,
  operation: "network_update",
  dialog: <NetworkEditForm network={network} />,
});

function NetworkEditForm({ network }: { network: Network }) {
  const { id, kind, options, nics } = network;
  const isolated = "isolated" in kind ? kind.isolated : undefined;
  const overlay = !!options?.overlay;
  const physical = useClusterAction("cluster_admin");
  const own = useForm({ name: network.name, nat: !!options?.nat });
  const { values, bind } = useForm<NetworkValues>({
    uplink: "uplink" in kind ? kind.uplink.uplink : "",
    vlan: options?.vlan ?? null,
    trunk: options?.trunk ?? [],
    subnet: isolated?.subnet ?? "",
    dhcp: !!isolated?.dhcp,
    mtu: options?.mtu ?? null,
  });
  const { uplink, vlan, trunk, subnet, dhcp, mtu } = values;
  const uplinks = [...new Set([...useUplinkNames(), uplink])];
  const { name, nat } = own.values;
  const settings: NetworkUpdate = isolated
    ? { kind: { isolated: { subnet, dhcp } }, options: { mtu, nat, overlay } }
    : { kind: { uplink: { uplink } }, options: { vlan, trunk, mtu } };
  const merged = useMerge({ name, ...settings }, network, () =>
    api("network_get", { network: id }),
  );

  return (
    <FormDialog
      title={`Edit ${network.name}`}
      description={
        nics > 0 &&
        `Changes apply at once to ${plural(nics, "connected adapter")}. A guest learns a new address or MTU when it renews its DHCP lease or restarts.`
      }
      onSubmit={async () => api("network_update", { network: id, body: await merged() })}
    >
      <NameField {...own.bind("name")} />
      {(physical || overlay) && <NetworkFields bridged={!isolated} uplinks={uplinks} bind={bind} />}
      {physical && isolated && !overlay && (
        <Checkbox label="Reach outside through the host (NAT)" {...own.bind("nat")} />
      )}
    </FormDialog>
  );
}
