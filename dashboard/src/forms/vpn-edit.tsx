import { DownloadIcon } from "lucide-react";
import { api } from "~/api/client";
import type { Vpn, VpnClientCreate, VpnSet } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { downloadBlob } from "~/api/transfer";
import { FormDialog } from "~/components/FormDialog";
import { HostField } from "~/components/object-fields";
import { NameField, SubnetField } from "~/forms/checked-fields";
import { Button } from "~/ui/Button";
import { CopyField } from "~/ui/CopyField";
import { InfoDialog, openDialog } from "~/ui/Dialog";
import { FieldRow } from "~/ui/Field";
import { OptionalNumberField } from "~/ui/number-fields";
import { TextField } from "~/ui/text-fields";
import { orEmpty, useForm } from "~/ui/use-form";

export function VpnForm({ network, vpn }: { network: string; vpn?: Vpn | null }) {
  const { values, bind } = useForm<VpnSet>({
    subnet: vpn?.subnet ?? "",
    host: vpn?.host,
    port: vpn?.port,
    endpoint: vpn?.endpoint,
  });
  const merged = useMerge(values, vpn, () => api("network_vpn_get", { network }));
  return (
    <FormDialog
      title="Configure VPN"
      onSubmit={async () => api("network_vpn_set", { network, body: await merged() })}
    >
      <SubnetField label="Client subnet" placeholder="10.99.0.0/24" {...bind("subnet")} />
      <FieldRow>
        <HostField hint="Clients reach this host's VMs." {...orEmpty(bind("host"))} />
        <OptionalNumberField label="UDP port" placeholder="51820" max={65535} {...bind("port")} />
      </FieldRow>
      <TextField
        label="Public endpoint"
        optional
        hint="HOST:PORT, if clients cannot use the management address."
        {...orEmpty(bind("endpoint"))}
      />
    </FormDialog>
  );
}

export function VpnClientForm({ network }: { network: string }) {
  const { values, bind } = useForm<VpnClientCreate>({ name: "" });

  async function create() {
    const { configuration } = await api("network_vpn_client_create", { network, body: values });
    openDialog(
      <InfoDialog
        wide
        title="VPN client added"
        description="Import this configuration into WireGuard. It is shown only once."
        actions={
          <Button
            variant="primary"
            icon={DownloadIcon}
            onClick={() => downloadBlob(new Blob([configuration]), `${values.name}.conf`)}
          >
            Download
          </Button>
        }
      >
        <CopyField label="Configuration" value={configuration} />
      </InfoDialog>,
    );
  }

  return (
    <FormDialog title="Add VPN client" submit="Add" onSubmit={create}>
      <NameField {...bind("name")} />
      <TextField
        label="Public key"
        optional
        hint="By default, the host generates a key pair."
        {...orEmpty(bind("public_key"))}
      />
    </FormDialog>
  );
}
