import { useQuery } from "@tanstack/react-query";
import { api } from "~/api/client";
import type { Placement } from "~/api/generated/schema";
import { saveInSteps } from "~/api/steps";
import { FormDialog } from "~/components/FormDialog";
import { QueryView } from "~/components/QueryView";
import { ActionButton } from "~/components/actions";
import { sentence } from "~/format/text";
import { NameField } from "~/forms/checked-fields";
import { Card, Properties } from "~/ui/Card";
import { Notice } from "~/ui/Notice";
import { SelectField } from "~/ui/choice-fields";
import { NumberField } from "~/ui/number-fields";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

const PLACEMENTS: Record<Placement, string> = {
  spread: "Spread VMs across hosts",
  pack: "Fill one host at a time",
};

async function loadSettings() {
  const [{ placement }, { hosts, missing }, { address }, { name }] = await Promise.all([
    api("placement_get"),
    api("reserve_get"),
    api("address_get"),
    api("cluster_name_get"),
  ]);
  return { placement, hosts, missing, address: address ?? "", name: name ?? "" };
}

export function ClusterCard() {
  const settings = useQuery({ queryKey: ["cluster_settings"], queryFn: loadSettings });
  return (
    <Card
      title="Cluster"
      description="Name, placement, failover capacity and the shared address."
      actions={
        settings.data && (
          <ActionButton
            label="Edit"
            operation="placement_set"
            dialog={<ClusterForm settings={settings.data} />}
          />
        )
      }
    >
      <QueryView query={settings}>
        {({ placement, hosts, missing, address, name }) => (
          <>
            {missing && <Notice tone="warning" title={sentence(missing)} />}
            <Properties
              values={{
                Name: name || "None",
                Placement: PLACEMENTS[placement],
                "Host failures to tolerate": hosts,
                "Virtual IP address": address || "None",
              }}
            />
          </>
        )}
      </QueryView>
    </Card>
  );
}

function ClusterForm({ settings }: { settings: Awaited<ReturnType<typeof loadSettings>> }) {
  const { changes, bind } = useForm(settings);

  const { placement, hosts, address, name } = changes;
  const save = () =>
    saveInSteps({
      "virtual IP address":
        address !== undefined && (() => api("address_set", { body: { address: address || null } })),
      "host failures to tolerate":
        hosts !== undefined && (() => api("reserve_set", { body: { hosts } })),
      name: name !== undefined && (() => api("cluster_name_set", { body: { name: name || null } })),
      placement: !!placement && (() => api("placement_set", { body: { placement } })),
    });

  return (
    <FormDialog title="Edit cluster settings" onSubmit={save}>
      <NameField optional hint="Shown in the sidebar." {...bind("name")} />
      <SelectField
        label="Placement"
        hint="Existing VMs are not moved."
        choices={PLACEMENTS}
        {...bind("placement")}
      />
      <NumberField
        label="Host failures to tolerate"
        hint="Memory is reserved to restart the VMs of this many hosts."
        min={0}
        max={4}
        {...bind("hosts")}
      />
      <TextField
        label="Virtual IP address"
        optional
        hint="An unused management address, which follows the leader."
        {...bind("address")}
      />
    </FormDialog>
  );
}
