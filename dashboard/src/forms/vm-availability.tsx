import { api } from "~/api/client";
import type { Vm } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import { RESTART_LABELS } from "~/format/labels";
import { NameField } from "~/forms/checked-fields";
import { FieldRow } from "~/ui/Field";
import { Checkbox, SelectField } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";

export const PANIC_LABELS = { ...RESTART_LABELS, power_off: "Power off" };

export function VmAvailabilityForm({ vm }: { vm: Vm }) {
  const policy = useForm({
    on_host_loss: vm.on_host_loss ?? "restart",
    on_crash: vm.on_crash,
    on_panic: vm.on_panic ?? "stay",
    on_hang: vm.on_hang ?? "stay",
    restart_priority: vm.restart_priority ?? "normal",
    autostart: vm.autostart,
  });
  const rules = useForm({
    together: vm.affinity?.together ?? "",
    apart: vm.affinity?.apart ?? "",
    zone: vm.affinity?.zone ?? "",
    strict: !!vm.affinity?.strict,
  });

  function save() {
    const { together, apart, zone, strict } = rules.values;
    const edited = Object.keys(rules.changes).length > 0;
    const affinity = {
      together: together || null,
      apart: apart || null,
      zone: zone || null,
      strict,
    };
    return api("vm_update", {
      vm: vm.id,
      body: { ...policy.changes, ...(edited && { affinity }) },
    });
  }

  return (
    <FormDialog title={`Edit availability of ${vm.name}`} onSubmit={save}>
      <FieldRow>
        <SelectField
          label="If the host fails"
          choices={RESTART_LABELS}
          {...policy.bind("on_host_loss")}
        />
        <SelectField
          label="If the VM crashes"
          choices={RESTART_LABELS}
          {...policy.bind("on_crash")}
        />
      </FieldRow>
      <FieldRow>
        <SelectField
          label="If the guest kernel panics"
          choices={PANIC_LABELS}
          hint={vm.phase === "running" && "Turning this on or off takes effect at the next start."}
          {...policy.bind("on_panic")}
        />
        <SelectField
          label="If the guest hangs"
          choices={RESTART_LABELS}
          hint="Needs a guest agent."
          {...policy.bind("on_hang")}
        />
      </FieldRow>
      <SelectField
        label="Restart priority"
        choices={{ high: "High", normal: "Normal", low: "Low" }}
        {...policy.bind("restart_priority")}
      />
      <Checkbox label="Start with the host" {...policy.bind("autostart")} />
      <FieldRow>
        <NameField
          label="Affinity group"
          optional
          hint="Members share a host."
          {...rules.bind("together")}
        />
        <NameField
          label="Anti-affinity group"
          optional
          hint="Members run on different hosts."
          {...rules.bind("apart")}
        />
      </FieldRow>
      <NameField label="Zone" optional {...rules.bind("zone")} />
      <Checkbox
        label="Strict placement"
        hint="Leave the VM stopped rather than violate a rule."
        {...rules.bind("strict")}
      />
    </FormDialog>
  );
}
