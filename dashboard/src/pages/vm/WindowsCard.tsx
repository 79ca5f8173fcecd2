import { vmSubject } from "~/api/availability";
import { api } from "~/api/client";
import type { Vm, WindowsStatus } from "~/api/generated/schema";
import { destructiveAction } from "~/components/ConfirmDialog";
import { ActionButton } from "~/components/actions";
import { describeInterface } from "~/forms/address-fields";
import { Card, Properties } from "~/ui/Card";

export function WindowsCard({ vm, settings }: { vm: Vm; settings: WindowsStatus }) {
  const remove = destructiveAction({
    verb: "Delete",
    name: "answer file",
    operation: "vm_answer_file_delete",
    losses: [`The answer file of ${vm.name}, which Windows needs until its setup has finished`],
    onSubmit: () => api("vm_answer_file_delete", { vm: vm.id }),
  });
  return (
    <Card
      title="Windows setup"
      actions={settings.has_answer_file && <ActionButton {...remove} subject={vmSubject(vm)} />}
    >
      <Properties
        values={{
          "Computer name": settings.computer_name,
          Domain: settings.domain ?? "None",
          "Time zone": settings.time_zone_id ?? "As in the template",
          "IP addresses": vm.nics
            .map((_, index) => describeInterface(settings.interfaces[index]))
            .join(", "),
          "Answer file": settings.has_answer_file
            ? "On a CD, with its passwords. It is deleted after the setup, or after 24 hours of running."
            : "Deleted",
        }}
      />
    </Card>
  );
}
