import { api } from "~/api/client";
import type { Host, MemoryTier, VmUsage } from "~/api/generated/schema";
import { useApi, useItems } from "~/api/queries";
import { useVmUsage } from "~/api/vm-usage";
import { destructiveAction } from "~/components/ConfirmDialog";
import { FormDialog } from "~/components/FormDialog";
import { PhaseStatus } from "~/components/PhaseStatus";
import { QueryView } from "~/components/QueryView";
import { ActionButton } from "~/components/actions";
import { ConditionNotice } from "~/components/notices";
import { formatBytes, formatMib } from "~/format/units";
import { diskChoice, EraseConsent } from "~/forms/pool-create-lvm";
import { Card, Properties } from "~/ui/Card";
import { RadioCards } from "~/ui/choice-fields";
import { EmptyLine } from "~/ui/placeholders";
import { useForm } from "~/ui/use-form";

export function MemoryTierCard({ host }: { host: Host }) {
  const tier = host.memory_tier;
  const remove = destructiveAction({
    verb: "Remove",
    name: `the memory tier of ${host.name}`,
    operation: "host_memory_tier_remove",
    description: "VMs keep running, and their tiered memory moves back into RAM.",
    losses: ["The host's capacity for VMs beyond its RAM"],
    onSubmit: () => api("host_memory_tier_remove", { host: host.id }),
  });
  return (
    <Card
      title="Memory tier"
      actions={
        <>
          {(!tier || tier.phase === "failed") && (
            <ActionButton
              label="Choose disk"
              operation="host_memory_tier_set"
              dialog={<TierForm host={host} />}
            />
          )}
          {tier && <ActionButton {...remove} />}
        </>
      }
    >
      <ConditionNotice condition={tier?.condition} />
      {tier ? (
        <TierDetails host={host} tier={tier} />
      ) : (
        <EmptyLine>A spare NVMe disk can hold the cold memory of guests.</EmptyLine>
      )}
    </Card>
  );
}

function TierDetails({ host, tier }: { host: Host; tier: MemoryTier }) {
  const usage = useVmUsage();
  const vms = useItems("vm_list").filter((vm) => vm.host === host.id);
  function sum(field: keyof VmUsage & `memory${string}bytes`) {
    const measured = vms.flatMap((vm) => usage.get(vm.id)?.[field] ?? []);
    return measured.length > 0 && formatBytes(measured.reduce((total, bytes) => total + bytes));
  }
  return (
    <Properties
      values={{
        Status: <PhaseStatus phase={tier.phase} />,
        Disk: <code>{tier.disk}</code>,
        Size: tier.size > 0 && formatMib(tier.size),
        Guaranteed: `${formatMib(tier.guaranteed)} of ${formatMib(host.inventory.memory)} RAM`,
        Active: sum("memory_active_bytes"),
        Resident: sum("memory_bytes"),
        Tiered: sum("memory_tiered_bytes"),
      }}
    />
  );
}

function TierForm({ host }: { host: Host }) {
  const query = useApi("host_disk_list", { host: host.id }, { staleTime: 0 });
  const { values, bind, set } = useForm({ disk: "", erase: [] as string[] });
  const body = { disk: values.disk, erase: values.erase.includes(values.disk) };
  return (
    <FormDialog
      wide
      title={`Add a memory tier to ${host.name}`}
      description="The disk is encrypted and holds only memory that is not guaranteed. If it fails, the VMs with memory on it stop."
      submit="Add"
      whyNot={values.disk ? undefined : "Select a disk first."}
      onSubmit={() => api("host_memory_tier_set", { host: host.id, body })}
    >
      <QueryView query={query}>
        {({ items }) => (
          <RadioCards
            label="Disk"
            choices={items.map(diskChoice)}
            value={values.disk}
            onChange={(disk) => set({ disk, erase: [] })}
          />
        )}
      </QueryView>
      <EraseConsent disks={query.data?.items ?? []} chosen={[values.disk]} {...bind("erase")} />
    </FormDialog>
  );
}
