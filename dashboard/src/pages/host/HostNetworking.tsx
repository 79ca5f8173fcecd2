import { api } from "~/api/client";
import type { Host, HostInterface, NicStatus, Uplink } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { QueryView } from "~/components/QueryView";
import { ActionButton } from "~/components/actions";
import { checkColumns } from "~/components/check-columns";
import { nameColumn, textColumn } from "~/components/columns";
import { track } from "~/components/track";
import { BOND_LABELS, enabledLabel } from "~/format/labels";
import { plural, sentence } from "~/format/text";
import { HostNetworkForm } from "~/forms/host-network";
import { Card, Properties } from "~/ui/Card";
import { InfoDialog } from "~/ui/Dialog";
import { Notice } from "~/ui/Notice";
import { Status } from "~/ui/Status";
import { type Column, Table } from "~/ui/Table";
import { HostRoutingCard } from "./HostRoutingCard";

const nicColumns: Column<NicStatus>[] = [
  nameColumn,
  {
    header: "Link",
    cell: ({ carrier }) => (
      <Status tone={carrier ? "success" : "neutral"}>{carrier ? "Up" : "Down"}</Status>
    ),
  },
  textColumn("Speed", ({ speed_mbps }) => speed_mbps && `${speed_mbps / 1000} Gbit/s`),
  textColumn("Driver", (nic) => nic.driver),
  { header: "MAC address", cell: ({ mac }) => <code>{mac}</code> },
  textColumn("MTU", (nic) => nic.mtu),
  textColumn("Switch port", (nic) => nic.switch_port),
];

const uplinkColumns: Column<Uplink>[] = [
  nameColumn,
  textColumn("NICs", ({ nics }) => nics.join(", ")),
  textColumn("Bond", ({ bond, nics }) =>
    bond || nics.length > 1 ? BOND_LABELS[bond ?? "active_backup"] : null,
  ),
  textColumn("MTU", ({ mtu }) => mtu ?? "Default"),
];

const interfaceColumns: Column<HostInterface>[] = [
  nameColumn,
  textColumn("Uplink", ({ uplink, vlan }) => (vlan ? `${uplink}, VLAN ${vlan}` : uplink)),
  textColumn("Addresses", ({ addresses }) => addresses?.join(", ")),
  textColumn("Live migration", ({ migration }) => enabledLabel(migration)),
  textColumn("Replicated storage", ({ storage }) => enabledLabel(storage)),
];

function NetworkTest({ host }: { host: Host }) {
  const query = useApi("host_network_test", { host: host.id }, { staleTime: 0, gcTime: 0 });
  const empty = "The host has no gateway, DNS server, time server or other host to test.";
  return (
    <InfoDialog wide title="Network test">
      <QueryView query={query}>
        {({ checks }) => (
          <Table inDialog label="Checks" rows={checks} columns={checkColumns} empty={empty} />
        )}
      </QueryView>
    </InfoDialog>
  );
}

export function HostNetworking({ host }: { host: Host }) {
  const query = useApi(
    "host_network_get",
    { host: host.id },
    { staleTime: 0, refetchInterval: 2000 },
  );
  const confirm = () =>
    track("Keep network settings", api("host_network_confirm", { host: host.id }));
  return (
    <QueryView query={query}>
      {({ settings, nics, address, problem, reverts_in_seconds }) => (
        <>
          {reverts_in_seconds != null && (
            <Notice
              tone="warning"
              title={`These settings revert in ${plural(reverts_in_seconds, "second")}.`}
              action={
                <ActionButton
                  label="Keep settings"
                  variant="primary"
                  operation="host_network_confirm"
                  run={confirm}
                />
              }
            >
              Check that the host is reachable as intended, then keep the settings.
            </Notice>
          )}
          {problem && <Notice tone="warning" title={sentence(problem)} />}
          <Card
            title="Management interface"
            actions={
              <ActionButton
                label="Edit networking"
                operation="host_network_set"
                dialog={<HostNetworkForm host={host} settings={settings} nics={nics} />}
              />
            }
          >
            <Properties
              values={{
                Address: address,
                Assignment: typeof settings.address === "object" ? "Static" : "DHCP",
                Gateway: typeof settings.address === "object" && settings.address.static.gateway,
                "IPv6 address": settings.ipv6?.address,
                Uplink: settings.nic ?? "First NIC with a link",
                VLAN: settings.vlan,
                "DNS servers": settings.dns?.join(", "),
              }}
            />
          </Card>
          <Card title="Uplinks">
            <Table
              label="Uplinks"
              rows={settings.uplinks ?? []}
              columns={uplinkColumns}
              empty="No uplinks are defined. An uplink gives a NIC or a bond the same name on every host."
            />
          </Card>
          <Card title="Additional interfaces">
            <Table
              label="Additional interfaces"
              rows={settings.interfaces ?? []}
              columns={interfaceColumns}
              empty="Storage and migration use the management interface."
            />
          </Card>
          <Card
            title="Physical NICs"
            actions={<ActionButton label="Test network" dialog={<NetworkTest host={host} />} />}
          >
            <Table
              label="Physical NICs"
              rows={nics}
              columns={nicColumns}
              empty="The host reports no NICs."
            />
          </Card>
          <HostRoutingCard host={host} />
        </>
      )}
    </QueryView>
  );
}
