import { useState } from "react";
import { api } from "~/api/client";
import type { ImportPlan } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { useApi } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { QueryView } from "~/components/QueryView";
import { TimeZoneField } from "~/components/TimeZoneField";
import { SelectField } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";
import { type Cutover, CutoverFields, MappingFields } from "./import-plan-fields";

export function ImportOptionsForm({ plan }: { plan: ImportPlan }) {
  const { values, set, changes } = useForm<Cutover>(plan);
  const limit = changes.bandwidth_mib_per_second;
  const [zone, setZone] = useState("");
  const body = {
    ...changes,
    time_zone: zone || undefined,
    bandwidth_mib_per_second: limit === null ? 0 : limit,
  };
  return (
    <FormDialog
      title={`Options of ${plan.name}`}
      onSubmit={() => api("import_plan_update", { plan: plan.id, body })}
    >
      <CutoverFields mode={plan.mode} values={values} set={set} />
      <TimeZoneField
        none={`Unchanged for new Windows guests (${plan.time_zone ?? "not set"})`}
        value={zone}
        onChange={setZone}
      />
    </FormDialog>
  );
}

export function ImportMappingsForm({ plan }: { plan: ImportPlan }) {
  const { values, bind } = useForm({ mappings: plan.mappings });
  const query = useApi("import_source_vm_list", { source: plan.source });
  const ids = new Set(plan.vms.map(({ source_id }) => source_id));
  const merged = useMerge(values, plan, ({ id }) => api("import_plan_get", { plan: id }));
  const [choice, setChoice] = useState("");
  const anti_spoofing = choice ? choice === "on" : undefined;
  return (
    <FormDialog
      title={`Mappings of ${plan.name}`}
      description="Changes apply to the VMs that have not been created yet."
      onSubmit={async () =>
        api("import_plan_update", { plan: plan.id, body: { ...(await merged()), anti_spoofing } })
      }
    >
      <QueryView query={query}>
        {({ items }) => (
          <MappingFields vms={items.filter(({ id }) => ids.has(id))} {...bind("mappings")} />
        )}
      </QueryView>
      <SelectField
        label="Anti-spoofing"
        hint="The first network that is shared with other projects needs a choice. Turn it off for a DHCP server, router or VRRP."
        none={`Unchanged (${plan.anti_spoofing === false ? "off" : "on"})`}
        choices={{ on: "On", off: "Off" }}
        value={choice}
        onChange={setChoice}
      />
    </FormDialog>
  );
}
