import { api } from "~/api/client";
import type { RecoveryPlan, RecoveryPlanSpec } from "~/api/generated/schema";
import { useItems } from "~/api/queries";
import { useChoices, useClusterChoices, useReplicas } from "~/api/sites";
import { FormDialog } from "~/components/FormDialog";
import { humanize } from "~/format/text";
import { FieldRow } from "~/ui/Field";
import { ListEditor } from "~/ui/ListEditor";
import { SearchableChecks } from "~/ui/SearchableChecks";
import { type Choice, namedChoices, SelectField } from "~/ui/choice-fields";
import { TextField } from "~/ui/text-fields";
import { type Binding, useForm } from "~/ui/use-form";
import { NameField } from "./checked-fields";
import { ReplicaSelectionField, whyNotSelected } from "./replica-selection";

interface Mapping {
  field: "networks" | "test_networks" | "pools" | "projects" | "addresses";
  noun: string;
  hint: string;
  /** This cluster's objects. Without them, the value is text. */
  choices?: Choice[];
}

interface Entry {
  from: string;
  to: string;
}

const toEntries = (map: Record<string, string> = {}): Entry[] =>
  Object.entries(map).map(([from, to]) => ({ from, to }));
const toMap = (entries: Entry[]) =>
  Object.fromEntries(entries.map(({ from, to }) => [from.trim(), to.trim()]));

export function useMappings(): Mapping[] {
  const networks = useClusterChoices("network_list");
  return [
    {
      field: "networks",
      noun: "network",
      hint: "Unmapped networks match by name.",
      choices: networks,
    },
    {
      field: "test_networks",
      noun: "test network",
      hint: "Must be isolated, without NAT or a router. The default is a temporary network.",
      choices: networks,
    },
    {
      field: "pools",
      noun: "pool",
      hint: "Unmapped pools match by name. Enter * for local storage and all other pools.",
      choices: namedChoices(useItems("pool_list")),
    },
    {
      field: "projects",
      noun: "project",
      hint: "Unmapped projects match by name, or else use the default project.",
      choices: namedChoices(useItems("project_list")),
    },
    {
      field: "addresses",
      noun: "address",
      hint: "Replaces a static address, or a subnet with one of the same size.",
    },
  ];
}

export function RecoveryPlanForm({ plan }: { plan?: RecoveryPlan }) {
  const spec = plan?.spec;
  const sites = useItems("site_list").filter(({ paired }) => paired);
  const mappings = useMappings();
  const { values, bind, set } = useForm({
    name: spec?.name ?? "",
    site: spec?.site ?? ((sites.length === 1 && sites[0]?.id) || ""),
    vms: spec?.vms?.length ? spec.vms : undefined,
    groups: spec?.start_order?.map(({ vms }) => ({ vms: vms ?? [] })) ?? [],
    networks: toEntries(spec?.networks),
    test_networks: toEntries(spec?.test_networks),
    pools: toEntries(spec?.pools),
    projects: toEntries(spec?.projects),
    addresses: toEntries(spec?.addresses),
  });
  const choices = useChoices(useReplicas(values.site));
  const isInPlan = (vm: string) => values.vms?.includes(vm) ?? true;
  const grouped = new Set(values.groups.flatMap(({ vms }) => vms));
  const groupChoices = (own: string[]) =>
    choices.filter(({ value }) => isInPlan(value) && (own.includes(value) || !grouped.has(value)));

  function save() {
    const body: RecoveryPlanSpec = {
      name: values.name,
      site: values.site,
      vms: values.vms,
      start_order: values.groups
        .map(({ vms }) => ({ vms: vms.filter(isInPlan) }))
        .filter(({ vms }) => vms.length > 0),
      revision: plan?.revision,
    };
    for (const { field } of mappings) body[field] = toMap(values[field]);
    return plan
      ? api("recovery_plan_update", { plan: plan.id, body })
      : api("recovery_plan_create", { body });
  }

  return (
    <FormDialog
      wide
      title={plan ? `Edit ${plan.name}` : "Create recovery plan"}
      submit={plan ? "Save" : "Create"}
      whyNot={whyNotSelected(values.vms)}
      onSubmit={save}
    >
      <FieldRow>
        <NameField {...bind("name")} />
        {!plan && (
          <SelectField
            label="Site"
            choices={namedChoices(sites)}
            value={values.site}
            onChange={(site) => set({ site, vms: undefined, groups: [] })}
          />
        )}
      </FieldRow>
      <ReplicaSelectionField choices={choices} {...bind("vms")} />
      <fieldset>
        <legend>Start order</legend>
        <small>Groups start one after another. All other VMs start last.</small>
        <ListEditor noun="group" blank={{ vms: [] as string[] }} {...bind("groups")}>
          {(group) => (
            <SearchableChecks
              label="VMs that start together"
              choices={groupChoices(group.values.vms)}
              {...group.bind("vms")}
            />
          )}
        </ListEditor>
      </fieldset>
      {mappings.map((mapping) => (
        <MappingEditor key={mapping.field} mapping={mapping} {...bind(mapping.field)} />
      ))}
    </FormDialog>
  );
}

function MappingEditor({ mapping, ...binding }: { mapping: Mapping } & Binding<Entry[]>) {
  const { field, noun, hint, choices } = mapping;
  function checkUnique(text: string, finished: boolean) {
    const uses = binding.value.filter(({ from }) => from && from.trim() === text.trim());
    return finished && uses.length > 1 ? `This ${noun} is mapped twice.` : undefined;
  }
  return (
    <fieldset>
      <legend>{humanize(field)}</legend>
      <small>{hint}</small>
      <ListEditor noun={`${noun} mapping`} blank={{ from: "", to: "" }} {...binding}>
        {({ bind }) => (
          <FieldRow>
            <TextField label="At the other site" check={checkUnique} {...bind("from")} />
            {choices ? (
              <SelectField label="At this site" choices={choices} {...bind("to")} />
            ) : (
              <TextField label="At this site" {...bind("to")} />
            )}
          </FieldRow>
        )}
      </ListEditor>
    </fieldset>
  );
}
