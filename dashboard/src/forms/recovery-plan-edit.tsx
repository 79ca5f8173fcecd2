import { api } from "~/api/client";
import type { RecoveryPlan, RecoveryPlanSpec, Replica } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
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

const HINTS = {
  networks: "By default, networks match by name.",
  pools: "By default, pools match by name. * stands for local storage and all other pools.",
  projects: "By default, projects match by name, or else use the default project.",
  test_networks: "Must be isolated, without NAT or a router. The default is a temporary network.",
};
interface Mapping {
  field: keyof typeof HINTS;
  choices: Choice[];
}

/** This cluster's objects for each kind of mapping. */
export function useMappings(): Mapping[] {
  const networks = useClusterChoices("network_list");
  return [
    { field: "networks", choices: networks },
    { field: "pools", choices: namedChoices(useItems("pool_list")) },
    { field: "projects", choices: namedChoices(useItems("project_list")) },
    { field: "test_networks", choices: networks },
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
    networks: spec?.networks ?? {},
    test_networks: spec?.test_networks ?? {},
    pools: spec?.pools ?? {},
    projects: spec?.projects ?? {},
    addresses: Object.entries(spec?.addresses ?? {}).map(([from, to]) => ({ from, to })),
  });
  const replicas = useReplicas().filter(({ site }) => site === values.site);
  const choices = useChoices(replicas);
  const isInPlan = (vm: string) => values.vms?.includes(vm) ?? true;
  const grouped = new Set(values.groups.flatMap(({ vms }) => vms));
  const groupChoices = (own: string[]) =>
    choices.filter(({ value }) => isInPlan(value) && (own.includes(value) || !grouped.has(value)));

  function checkUnique(text: string, finished: boolean) {
    const uses = values.addresses.filter(({ from }) => from && from.trim() === text.trim());
    return finished && uses.length > 1 ? "This address is mapped twice." : undefined;
  }

  const body: RecoveryPlanSpec = {
    name: values.name,
    site: values.site,
    vms: values.vms,
    start_order: values.groups
      .map(({ vms }) => ({ vms: vms.filter(isInPlan) }))
      .filter(({ vms }) => vms.length > 0),
    addresses: Object.fromEntries(values.addresses.map((it) => [it.from.trim(), it.to.trim()])),
  };
  for (const { field } of mappings)
    body[field] = Object.fromEntries(Object.entries(values[field]).filter(([, to]) => to));

  const merged = useMerge(body, plan, ({ id }) => api("recovery_plan_get", { plan: id }));
  return (
    <FormDialog
      wide
      title={plan ? `Edit ${plan.name}` : "Create recovery plan"}
      submit={plan ? "Save" : "Create"}
      whyNot={whyNotSelected(values.vms)}
      onSubmit={async () =>
        plan
          ? api("recovery_plan_update", { plan: plan.id, body: await merged() })
          : api("recovery_plan_create", { body })
      }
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
              value={group.values.vms.filter(isInPlan)}
            />
          )}
        </ListEditor>
      </fieldset>
      {mappings.map((it) => (
        <MappingFields key={it.field} {...it} replicas={replicas} {...bind(it.field)} />
      ))}
      <fieldset>
        <legend>Addresses</legend>
        <small>Replaces a static address, or a subnet with one of the same size.</small>
        <ListEditor noun="address mapping" blank={{ from: "", to: "" }} {...bind("addresses")}>
          {({ bind }) => (
            <FieldRow>
              <TextField label="At the other site" check={checkUnique} {...bind("from")} />
              <TextField label="At this site" {...bind("to")} />
            </FieldRow>
          )}
        </ListEditor>
      </fieldset>
    </FormDialog>
  );
}

type MappingProps = Mapping & Binding<Record<string, string>> & { replicas: Replica[] };

/** A list for each name that the VMs use or the plan maps. Names are compared ignoring case. */
function MappingFields({ field, choices, replicas, value, onChange }: MappingProps) {
  const used = replicas.flatMap(({ uses }) => uses?.[field.replace("test_", "")] ?? []);
  const names = [...used, ...(field === "pools" ? ["*"] : []), ...Object.keys(value)];
  return (
    <fieldset>
      <legend>{humanize(field)}</legend>
      <small>{names.length > 0 ? HINTS[field] : "No received VM uses any."}</small>
      {[...new Map(names.map((it) => [it.toLowerCase(), it])).values()].map((from) => (
        <SelectField
          key={from}
          label={`${humanize(field.slice(0, -1))} for ${from}`}
          none="Default"
          choices={choices}
          value={value[from] ?? ""}
          onChange={(to) => onChange({ ...value, [from]: to })}
        />
      ))}
    </fieldset>
  );
}
