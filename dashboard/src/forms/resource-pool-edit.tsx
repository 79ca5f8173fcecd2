import { useState } from "react";
import { api } from "~/api/client";
import type { ResourcePool, Vm } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { useItems } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { ResourcePoolField } from "~/components/object-fields";
import { NameField } from "~/forms/checked-fields";
import { FieldRow } from "~/ui/Field";
import { namedChoices, SelectField } from "~/ui/choice-fields";
import { NumberField, OptionalNumberField } from "~/ui/number-fields";
import { orEmpty, useForm } from "~/ui/use-form";

const SHARES = { max: 1_000_000, hint: "Low is 2000, normal 4000, high 8000." };
const CPUS = { scale: 1000 };
const GIB = { scale: 1024 };

export function ResourcePoolForm({ pool }: { pool?: ResourcePool }) {
  const others = useItems("resource_pool_list").filter(({ id }) => id !== pool?.id);
  const { values, bind } = useForm({
    name: pool?.name ?? "",
    parent: pool?.parent,
    project: pool?.project,
  });
  const cpu = useForm({
    shares: pool?.cpu.shares ?? 4000,
    reservation_millicores: pool?.cpu.reservation_millicores ?? 0,
    limit_millicores: pool?.cpu.limit_millicores,
  });
  const memory = useForm({
    shares: pool?.memory.shares ?? 4000,
    reservation: pool?.memory.reservation ?? 0,
    limit: pool?.memory.limit,
    guarantee_percent: pool?.memory.guarantee_percent,
  });
  const body = { ...values, cpu: cpu.values, memory: memory.values };

  const merged = useMerge(body, pool, ({ id }) => api("resource_pool_get", { resource_pool: id }));
  return (
    <FormDialog
      title={pool ? `Edit ${pool.name}` : "Create resource pool"}
      submit={pool ? "Save" : "Create"}
      onSubmit={async () =>
        pool
          ? api("resource_pool_update", { resource_pool: pool.id, body: await merged() })
          : api("resource_pool_create", { body })
      }
    >
      <NameField {...bind("name")} />
      <SelectField
        label="Parent"
        none="None"
        choices={namedChoices(others)}
        {...orEmpty(bind("parent"))}
      />
      <SelectField
        label="Project"
        none="None"
        hint="All VMs of the project go into this pool and cannot leave it."
        choices={namedChoices(useItems("project_list"))}
        {...orEmpty(bind("project"))}
      />
      <NumberField label="CPU shares" {...SHARES} {...cpu.bind("shares")} />
      <FieldRow>
        <NumberField
          label="CPU reservation (CPUs)"
          min={0}
          {...CPUS}
          {...cpu.bind("reservation_millicores")}
        />
        <OptionalNumberField
          label="CPU limit (CPUs)"
          min={100}
          placeholder="Unlimited"
          {...CPUS}
          {...cpu.bind("limit_millicores")}
        />
      </FieldRow>
      <NumberField label="Memory shares" {...SHARES} {...memory.bind("shares")} />
      <FieldRow>
        <NumberField
          label="Memory reservation (GiB)"
          min={0}
          {...GIB}
          {...memory.bind("reservation")}
        />
        <OptionalNumberField
          label="Memory limit (GiB)"
          placeholder="Unlimited"
          {...GIB}
          {...memory.bind("limit")}
        />
      </FieldRow>
      <OptionalNumberField
        label="Guaranteed memory (%)"
        min={0}
        max={100}
        placeholder="Inherited"
        hint="For VMs without their own guarantee. The rest can move to a host's memory tier."
        {...memory.bind("guarantee_percent")}
      />
    </FormDialog>
  );
}

export function VmResourcePoolForm({ vm }: { vm: Vm }) {
  const [pool, setPool] = useState(vm.resource_pool ?? "");
  return (
    <FormDialog
      title={`Change the resource pool of ${vm.name}`}
      description="The change also applies to a running VM."
      onSubmit={() =>
        api("vm_resource_pool_set", { vm: vm.id, body: { resource_pool: pool || null } })
      }
    >
      <ResourcePoolField value={pool} onChange={setPool} />
    </FormDialog>
  );
}
