import { PencilIcon } from "lucide-react";
import { api } from "~/api/client";
import type { PortForward } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { FormDialog } from "~/components/FormDialog";
import { ListCard } from "~/components/ListCard";
import { menuColumn, nameColumn, textColumn } from "~/components/columns";
import { AddressField, NameField } from "~/forms/checked-fields";
import { FieldRow } from "~/ui/Field";
import type { Column } from "~/ui/Table";
import { SelectField } from "~/ui/choice-fields";
import { NumberField } from "~/ui/number-fields";
import { useForm } from "~/ui/use-form";

export function ForwardsCard({ network }: { network: string }) {
  const remove = ({ name, address, port }: PortForward) =>
    destructiveAction({
      name,
      operation: "network_forward_delete",
      losses: [`New connections from outside to ${address}:${port}`],
      onSubmit: () => api("network_forward_delete", { network, forward: name }),
    });
  const columns: Column<PortForward>[] = [
    nameColumn,
    textColumn(
      "Host port",
      ({ host_port, protocol = "tcp" }) => `${protocol.toUpperCase()} ${host_port}`,
    ),
    textColumn("Destination", ({ address, port }) => `${address}:${port}`),
    menuColumn((forward) => [
      {
        label: "Edit",
        icon: PencilIcon,
        operation: "network_forward_update",
        dialog: <ForwardForm {...{ network, forward }} />,
      },
      remove(forward),
    ]),
  ];
  return (
    <ListCard
      title="Port forwards"
      add={{
        label: "Add port forward",
        operation: "network_forward_create",
        dialog: <ForwardForm network={network} />,
      }}
      query={useApi("network_forward_list", { network })}
      columns={columns}
      empty="No ports are forwarded."
    />
  );
}

function ForwardForm({ network, forward }: { network: string; forward?: PortForward }) {
  const { values, changes, bind } = useForm<Required<PortForward>>({
    name: "",
    protocol: "tcp",
    host_port: 2222,
    address: "",
    port: 22,
    ...forward,
  });
  return (
    <FormDialog
      title={forward ? `Edit ${forward.name}` : "Add port forward"}
      submit={forward ? "Save" : "Add"}
      onSubmit={() =>
        forward
          ? api("network_forward_update", { network, forward: forward.name, body: changes })
          : api("network_forward_create", { network, body: values })
      }
    >
      {!forward && <NameField {...bind("name")} />}
      <FieldRow>
        <SelectField label="Protocol" choices={{ tcp: "TCP", udp: "UDP" }} {...bind("protocol")} />
        <NumberField label="Host port" max={65535} {...bind("host_port")} />
      </FieldRow>
      <FieldRow>
        <AddressField label="Guest address" {...bind("address")} />
        <NumberField label="Guest port" max={65535} {...bind("port")} />
      </FieldRow>
    </FormDialog>
  );
}
