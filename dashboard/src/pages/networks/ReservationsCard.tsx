import { api } from "~/api/client";
import type { Reservation } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { FormDialog } from "~/components/FormDialog";
import { ListCard } from "~/components/ListCard";
import { ActionMenu } from "~/components/actions";
import { controlColumn } from "~/components/columns";
import { AdapterField } from "~/components/network-fields";
import { AddressField } from "~/forms/checked-fields";
import { FieldRow } from "~/ui/Field";
import type { Column } from "~/ui/Table";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

export function ReservationsCard({ network }: { network: string }) {
  const remove = ({ mac, address }: Reservation) =>
    destructiveAction({
      name: `reservation of ${address}`,
      operation: "network_reservation_delete",
      losses: [`The fixed address of ${mac}`],
      onSubmit: () => api("network_reservation_delete", { network, mac }),
    });
  const columns: Column<Reservation>[] = [
    { header: "IP address", cell: ({ address }) => <strong>{address}</strong> },
    { header: "MAC address", cell: ({ mac }) => <code>{mac}</code> },
    controlColumn((row) => <ActionMenu name={row.address} actions={() => [remove(row)]} />),
  ];
  return (
    <ListCard
      title="DHCP reservations"
      add={{
        label: "Add reservation",
        operation: "network_reservation_create",
        dialog: <ReservationForm network={network} />,
      }}
      query={useApi("network_reservation_list", { network })}
      columns={columns}
      empty="No addresses are reserved."
    />
  );
}

function ReservationForm({ network }: { network: string }) {
  const { values, bind } = useForm({ mac: "", address: "" });
  return (
    <FormDialog
      title="Add DHCP reservation"
      submit="Add"
      onSubmit={() => api("network_reservation_create", { network, body: values })}
    >
      <AdapterField networks={[network]} none="Another MAC address" {...bind("mac")} />
      <FieldRow>
        <TextField label="MAC address" {...bind("mac")} />
        <AddressField {...bind("address")} />
      </FieldRow>
    </FormDialog>
  );
}
