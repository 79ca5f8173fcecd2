import { api } from "~/api/client";
import type {
  Host,
  HostInterface,
  NetworkSettings,
  NicStatus,
  Uplink,
} from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { FormDialog } from "~/components/FormDialog";
import { MtuField, VlanField } from "~/components/network-fields";
import { BOND_LABELS } from "~/format/labels";
import { FieldRow } from "~/ui/Field";
import { ListEditor } from "~/ui/ListEditor";
import { Checkbox, SelectField } from "~/ui/choice-fields";
import { ListField, TextField } from "~/ui/text-fields";
import { type Binding, type FormState, orEmpty, useForm } from "~/ui/use-form";

interface HostNetworkFormProps {
  host: Host;
  settings: NetworkSettings;
  nics: NicStatus[];
}

export function HostNetworkForm({ host, settings, nics }: HostNetworkFormProps) {
  const form = useForm(settings);
  const { uplinks = [], interfaces = [] } = form.values;
  const nicNames = nics.map(({ name }) => name).join(", ");
  const merged = useMerge({ settings: form.values }, { settings }, () =>
    api("host_network_get", { host: host.id }),
  );
  return (
    <FormDialog
      wide
      title={`Edit networking of ${host.name}`}
      description="The host reverts the change unless you keep it within two minutes. If its address changes, confirm from the new address or from another host."
      submit="Apply"
      onSubmit={async () => api("host_network_set", { host: host.id, body: await merged() })}
    >
      <h2>Management interface</h2>
      <ManagementFields {...form} />
      <h2>Uplinks</h2>
      <ListEditor<Uplink>
        noun="uplink"
        blank={{ name: "", nics: [] }}
        {...form.bind("uplinks")}
        value={uplinks}
      >
        {({ bind }) => (
          <FieldRow>
            <TextField label="Name" maxLength={10} {...bind("name")} />
            <ListField label="NICs" hint={nicNames} {...bind("nics")} />
            <SelectField
              label="Bond"
              none="Automatic"
              choices={BOND_LABELS}
              {...orEmpty(bind("bond"))}
            />
            <MtuField {...bind("mtu")} />
          </FieldRow>
        )}
      </ListEditor>
      <h2>Additional interfaces</h2>
      <ListEditor<HostInterface>
        noun="interface"
        blank={{ name: "", uplink: "", addresses: [] }}
        {...form.bind("interfaces")}
        value={interfaces}
      >
        {(item) => <InterfaceFields {...item} />}
      </ListEditor>
    </FormDialog>
  );
}

function ManagementFields({ values, bind, set }: FormState<NetworkSettings>) {
  const needsNic = values.vlan || values.uplinks?.length || values.interfaces?.length;
  const ipv4 = typeof values.address === "object" ? values.address.static : undefined;
  return (
    <>
      <FieldRow>
        <TextField
          label="Uplink or NIC"
          optional={!needsNic}
          placeholder={needsNic ? "" : "First with a link"}
          {...orEmpty(bind("nic"))}
        />
        <VlanField {...bind("vlan")} />
        <ListField label="DNS servers" optional {...bind("dns")} />
      </FieldRow>
      <AddressFields
        family="IPv4"
        unset="DHCP"
        value={ipv4}
        onChange={(next) => set({ address: next ? { static: next } : "dhcp" })}
      />
      <AddressFields family="IPv6" unset="None" {...bind("ipv6")} />
    </>
  );
}

interface AddressFieldsProps extends Binding<
  { address: string; gateway?: string | null } | null | undefined
> {
  family: string;
  unset: string;
}

function AddressFields({ family, unset, value, onChange }: AddressFieldsProps) {
  return (
    <FieldRow>
      <TextField
        label={`${family} address/prefix`}
        optional
        placeholder={unset}
        value={value?.address ?? ""}
        onChange={(address) => onChange(address ? { ...value, address } : undefined)}
      />
      <TextField
        label={`${family} gateway`}
        optional
        disabled={!value}
        value={value?.gateway ?? ""}
        onChange={(gateway) => onChange(value && { ...value, gateway: gateway || undefined })}
      />
    </FieldRow>
  );
}

function InterfaceFields({ values, bind }: FormState<HostInterface>) {
  return (
    <>
      <FieldRow>
        <TextField label="Name" maxLength={10} {...bind("name")} />
        <TextField label="Uplink or NIC" {...bind("uplink")} />
        <VlanField {...bind("vlan")} />
        <MtuField {...bind("mtu")} />
      </FieldRow>
      <ListField label="Addresses" placeholder="198.51.100.7/24" {...bind("addresses")} />
      <Checkbox label="Use for live migration" {...bind("migration")} value={!!values.migration} />
      <Checkbox
        label="Use for replicated storage"
        hint="Set this on every host before you create a replicated pool."
        {...bind("storage")}
        value={!!values.storage}
      />
    </>
  );
}
