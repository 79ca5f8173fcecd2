import { useState } from "react";
import { api } from "~/api/client";
import { RequestError } from "~/api/errors";
import type { HostVerdict, Vm } from "~/api/generated/schema";
import { useAllowed, useApi } from "~/api/queries";
import { DropSnapshotsField } from "~/components/DropSnapshotsField";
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
  const [drop, setDrop] = useState(false);
  const dropping = drop ? plan.data?.without_snapshots : undefined;
  const verdicts = dropping ?? plan.data;
  const { values, bind } = useForm({
    to: verdicts?.to ?? "",
    bytes_per_second: null as number | null,
  });
  const blocker = verdicts?.blocker;

  async function migrate() {
    const { task } = await api("vm_migrate", {
      vm: vm.id,
      body: { ...values, to: values.to || null, ...(dropping && { drop_snapshots: true }) },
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
          {({ hosts, local_volumes, without_snapshots }) => (
            <>
              <ErrorNotice error={blocker && new RequestError(blocker)} />
              <DropSnapshotsField
                names={without_snapshots?.snapshots_to_drop ?? []}
                value={drop}
                onChange={setDrop}
              />
              <RadioCards
                label="Destination"
                choices={(dropping?.hosts ?? hosts).map((host) => ({
                  value: host.name,
                  label: host.name,
                  disabled: !!host.blocker,
                  detail: <Verdict verdict={host} recommended={host.name === verdicts?.to} />,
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
