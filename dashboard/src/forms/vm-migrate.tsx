import { api } from "~/api/client";
import { RequestError } from "~/api/errors";
import type { HostVerdict, Vm } from "~/api/generated/schema";
import { useAllowed, useApi } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { MigrationDialog } from "~/components/MigrationDialog";
import { QueryView } from "~/components/QueryView";
import { ErrorNotice } from "~/components/notices";
import { sentence } from "~/format/text";
import { MIB } from "~/format/units";
import { openDialog } from "~/ui/Dialog";
import { Notice } from "~/ui/Notice";
import { Status } from "~/ui/Status";
import { RadioCards } from "~/ui/choice-fields";
import { OptionalNumberField } from "~/ui/number-fields";
import { useForm } from "~/ui/use-form";

export function VmMigrateForm({ vm }: { vm: Vm }) {
  // The plan names hosts. For users who cannot view hosts, the cluster chooses the destination.
  const planned = useAllowed()("vm_migration_plan");
  const plan = useApi("vm_migration_plan", { vm: vm.id }, { enabled: planned });
  const { values, bind } = useForm({
    to: plan.data?.to ?? "",
    bytes_per_second: null as number | null,
  });
  const blocker = plan.data?.blocker;

  async function migrate() {
    const { task } = await api("vm_migrate", {
      vm: vm.id,
      body: { ...values, to: values.to || null },
    });
    openDialog(<MigrationDialog vm={vm} taskId={task} />);
    return { task };
  }

  return (
    <FormDialog
      title={`Migrate ${vm.name}`}
      description="The VM keeps running and pauses briefly at the switch-over."
      submit="Migrate"
      whyNot={
        blocker
          ? sentence(blocker.message)
          : values.to || !planned
            ? undefined
            : "No destination is selected."
      }
      onSubmit={migrate}
    >
      {planned && (
        <QueryView query={plan}>
          {({ hosts, to, local_volumes }) => (
            <>
              <ErrorNotice error={blocker && new RequestError(blocker)} />
              <RadioCards
                label="Destination"
                choices={hosts.map((host) => ({
                  value: host.name,
                  label: host.name,
                  disabled: !!host.blocker,
                  detail: <Verdict verdict={host} recommended={host.name === to} />,
                }))}
                {...bind("to")}
              />
              {local_volumes.length > 0 && (
                <Notice tone="info" title="Local volumes will be copied">
                  {local_volumes.join(", ")}
                </Notice>
              )}
            </>
          )}
        </QueryView>
      )}
      <OptionalNumberField
        label="Bandwidth limit (MiB/s)"
        placeholder="Unlimited"
        scale={MIB}
        min={MIB}
        {...bind("bytes_per_second")}
      />
    </FormDialog>
  );
}

function Verdict({
  verdict: { blocker, pool },
  recommended,
}: {
  verdict: HostVerdict;
  recommended: boolean;
}) {
  if (blocker) return <Status tone="danger">{sentence(blocker.message)}</Status>;
  return (
    <Status tone="success">
      Compatible{recommended && ", recommended"}
      {pool && `; LVM volumes go to pool ${pool}`}
    </Status>
  );
}
