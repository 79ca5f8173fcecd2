import { useUsableItems } from "~/api/access";
import { api } from "~/api/client";
import type { Router } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { FormDialog } from "~/components/FormDialog";
import { NameField } from "~/forms/checked-fields";
import { networkType, type NetworkType } from "~/pages/networks/network-types";
import { FieldRow } from "~/ui/Field";
import { CheckboxGroup, namedChoices, SelectField } from "~/ui/choice-fields";
import { ListField, TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

export function RouterForm({ router }: { router?: Router }) {
  const networks = useUsableItems("network_list", router?.project);
  const ofType = (type: NetworkType) =>
    namedChoices(networks.filter((network) => networkType(network) === type));
  const { values, bind } = useForm({
    name: router?.name ?? "",
    networks: router?.networks ?? [],
    dns_servers: router?.dns_servers,
  });
  const gateway = useForm(router?.gateway ?? { network: "", address: "", next_hop: "" });
  const body = { ...values, gateway: gateway.values.network ? gateway.values : undefined };

  const merged = useMerge(body, router, ({ id }) => api("router_get", { router: id }));
  return (
    <FormDialog
      title={router ? `Edit ${router.name}` : "Create router"}
      submit={router ? "Save" : "Create"}
      onSubmit={async () =>
        router
          ? api("router_update", { router: router.id, body: await merged() })
          : api("router_create", { body })
      }
    >
      <NameField {...bind("name")} />
      <CheckboxGroup label="Overlay networks" choices={ofType("overlay")} {...bind("networks")} />
      <SelectField
        label="External network"
        none="None"
        choices={ofType("bridged")}
        {...gateway.bind("network")}
      />
      {body.gateway && (
        <FieldRow>
          <TextField
            label="External address/prefix"
            placeholder="192.0.2.50/24"
            {...gateway.bind("address")}
          />
          <TextField label="Next hop" placeholder="192.0.2.1" {...gateway.bind("next_hop")} />
        </FieldRow>
      )}
      <ListField
        label="DNS servers"
        optional
        hint="Announced to guests by DHCP."
        {...bind("dns_servers")}
      />
    </FormDialog>
  );
}
