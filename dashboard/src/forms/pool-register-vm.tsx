import { ImportIcon } from "lucide-react";
import { useState } from "react";
import { api } from "~/api/client";
import type { Pool, StoredVm } from "~/api/generated/schema";
import { useApi, useItems } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { QueryView } from "~/components/QueryView";
import type { Action } from "~/components/actions";
import { WarningList } from "~/components/notices";
import { NetworkField } from "~/components/object-fields";
import { sentence } from "~/format/text";
import { formatMib } from "~/format/units";
import { Properties } from "~/ui/Card";
import { InfoDialog, openDialog } from "~/ui/Dialog";
import { Notice } from "~/ui/Notice";
import { Checkbox, namedChoices, SelectField } from "~/ui/choice-fields";
import { EmptyLine } from "~/ui/placeholders";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

export const registerVmAction = (pool: Pool): Action => ({
  label: "Register VM",
  icon: ImportIcon,
  operation: "pool_vm_register",
  inAnyState: true,
  dialog: <RegisterVmForm pool={pool} />,
});

const choice = ({ id, name, project }: StoredVm) => ({ value: id, label: `${name} (${project})` });

function RegisterVmForm({ pool }: { pool: Pool }) {
  const query = useApi("pool_vm_list", { pool: pool.id }, { staleTime: 0 });
  const projects = useItems("project_list");
  const { values, bind } = useForm({ id: "", name: "", project: "", without_missing_disks: false });
  const [mapping, setMapping] = useState(new Map<string, string>());
  const vm = query.data?.items.find(({ id }) => id === values.id);

  async function register() {
    const body = {
      name: values.name || undefined,
      project: values.project || undefined,
      networks: Object.fromEntries([...mapping].filter(([, network]) => network)),
      without_missing_disks: values.without_missing_disks,
    };
    const { warnings } = await api("pool_vm_register", { pool: pool.id, id: values.id, body });
    if (warnings.length > 0)
      openDialog(
        <InfoDialog title="The VM is registered">
          <WarningList title="Warnings" items={warnings.map(sentence)} />
        </InfoDialog>,
      );
  }

  return (
    <FormDialog
      title={`Register a VM from ${pool.name}`}
      description="The VM returns stopped, with its disks and snapshots. No other cluster may be using it."
      submit="Register"
      whyNot={vm ? undefined : "Select a VM."}
      onSubmit={register}
    >
      <QueryView query={query}>
        {({ items, unreadable }) => (
          <>
            <WarningList title="Unreadable definitions" items={unreadable.map(sentence)} />
            {items.length > 0 ? (
              <SelectField
                label="VM"
                none="Select a VM"
                choices={items.map(choice)}
                {...bind("id")}
              />
            ) : (
              <EmptyLine>This pool has no VMs to register.</EmptyLine>
            )}
          </>
        )}
      </QueryView>
      {vm && (
        <>
          <Properties
            values={{
              Memory: formatMib(vm.memory),
              Disks: vm.disks.join(", "),
              Snapshots: vm.snapshots.join(", "),
            }}
          />
          {vm.registered ? (
            <Notice tone="warning" title="The cluster has another definition of this VM">
              Registering replaces its settings, its list of disks and its snapshots.
            </Notice>
          ) : (
            <>
              <TextField label="Name" optional placeholder={vm.name} {...bind("name")} />
              <SelectField
                label="Project"
                none="The original, or one with its name"
                choices={namedChoices(projects)}
                {...bind("project")}
              />
            </>
          )}
          {[...new Set(vm.networks)].map((source) => (
            <NetworkField
              key={source}
              label={`Network for “${source}”`}
              none="The original, or one with its name"
              project={values.project || projects.find(({ name }) => name === vm.project)?.id}
              value={mapping.get(source) ?? ""}
              onChange={(network) => setMapping(new Map(mapping).set(source, network))}
            />
          ))}
          <Checkbox label="Record missing disks as lost" {...bind("without_missing_disks")} />
        </>
      )}
    </FormDialog>
  );
}
