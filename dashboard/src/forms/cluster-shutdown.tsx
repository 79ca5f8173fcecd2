import { api } from "~/api/client";
import { useApi } from "~/api/queries";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { QueryView } from "~/components/QueryView";
import { WarningList } from "~/components/notices";
import { plural, sentence } from "~/format/text";
import { showShutdown } from "~/pages/hosts/ShutdownCard";
import { closeDialog } from "~/ui/Dialog";
import { Checkbox } from "~/ui/choice-fields";
import { OptionalNumberField } from "~/ui/number-fields";
import { useForm } from "~/ui/use-form";

export function ClusterShutdownForm() {
  const preview = useApi("shutdown_get", {}, { staleTime: 0, refetchInterval: 2000 });
  const { values, bind } = useForm({
    guest_timeout_seconds: null as number | null,
    skip_unreachable: false,
    leave_stopped: false,
  });
  const { vms = [], hosts = [], blockers = [] } = preview.data ?? {};
  const unreachable = hosts.filter(({ reachable }) => !reachable).map(({ name }) => name);

  async function start() {
    showShutdown(await api("shutdown_start", { body: values }));
    // The page shows the progress. A notification would call the shutdown completed.
    closeDialog();
  }

  return (
    <ConfirmDialog
      title="Shut down cluster"
      description="Shuts down all VMs, disconnects the shared storage and powers off every host."
      submit="Shut down"
      whyNot={blockers.length > 0 ? "Wait for the running operations first." : undefined}
      typedName="shut down"
      losses={[
        ...(vms.length > 0 ? [`The running state of ${plural(vms.length, "VM")}`] : []),
        "This dashboard, until you power on the hosts with their power buttons or BMCs",
      ]}
      onSubmit={start}
    >
      <QueryView query={preview}>
        {() => (
          <WarningList title="These operations must end first" items={blockers.map(sentence)} />
        )}
      </QueryView>
      <OptionalNumberField
        label="Cut the power after (seconds)"
        hint="If empty, a guest that has not shut down after 300 seconds is suspended."
        max={3600}
        {...bind("guest_timeout_seconds")}
      />
      <Checkbox
        label="Leave the VMs stopped after power-on"
        hint="Otherwise the VMs that run now start again."
        {...bind("leave_stopped")}
      />
      <Checkbox
        label="Skip unreachable hosts"
        hint={`They may stay powered on. Unreachable now: ${unreachable.join(", ") || "none"}.`}
        {...bind("skip_unreachable")}
      />
    </ConfirmDialog>
  );
}
