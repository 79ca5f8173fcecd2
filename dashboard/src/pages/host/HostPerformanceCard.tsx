import { api } from "~/api/client";
import type { CpuPolicy, Host } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { useApi } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { QueryView } from "~/components/QueryView";
import { ActionButton } from "~/components/actions";
import { enabledLabel } from "~/format/labels";
import { Card, Properties } from "~/ui/Card";
import { Status } from "~/ui/Status";
import { Checkbox, SelectField } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";

const POWER = { performance: "Performance", balanced: "Balanced" };

export function HostPerformanceCard({ host }: { host: Host }) {
  const status = useApi("host_performance_get", { host: host.id });
  const dialog = status.data && <PolicyForm host={host} policy={status.data.policy} />;
  const edit = <ActionButton label="Change" operation="host_performance_set" dialog={dialog} />;
  return (
    <Card title="CPU policy" actions={dialog && edit}>
      <QueryView query={status}>
        {({ policy, governors, shares_cores }) => (
          <Properties
            values={{
              "Power policy": POWER[policy.power],
              Governor: governors.join(", ") || "None; the firmware controls the frequency",
              "Core scheduling":
                policy.core_scheduling && shares_cores ? (
                  <Status tone="warning">Not in effect: the kernel lacks it</Status>
                ) : (
                  enabledLabel(policy.core_scheduling)
                ),
            }}
          />
        )}
      </QueryView>
    </Card>
  );
}

function PolicyForm({ host, policy }: { host: Host; policy: CpuPolicy }) {
  const { values, bind } = useForm(policy);
  const merged = useMerge(
    values,
    policy,
    async () => (await api("host_performance_get", { host: host.id })).policy,
  );
  return (
    <FormDialog
      title={`Change CPU policy of ${host.name}`}
      onSubmit={async () => api("host_performance_set", { host: host.id, body: await merged() })}
    >
      <SelectField label="Power policy" choices={POWER} {...bind("power")} />
      <Checkbox
        label="Core scheduling"
        hint="Keeps different VMs off the threads of one core. Applies to VMs that start afterwards."
        {...bind("core_scheduling")}
      />
    </FormDialog>
  );
}
