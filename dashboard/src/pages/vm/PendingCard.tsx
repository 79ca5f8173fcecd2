import { api } from "~/api/client";
import type { Vm } from "~/api/generated/schema";
import { ActionButton } from "~/components/actions";
import { track } from "~/components/track";
import { Card, Properties } from "~/ui/Card";

export function PendingCard({ vm }: { vm: Vm }) {
  const changes = Object.entries(vm.pending ?? {}).map(
    ([name, value]) => [name, value === null ? "Default" : JSON.stringify(value)] as const,
  );
  const discard = () => track("Discard changes", api("vm_pending_discard", { vm: vm.id }));
  return (
    <Card
      title="Pending until the next start"
      actions={<ActionButton label="Discard" operation="vm_pending_discard" run={discard} />}
    >
      <Properties values={Object.fromEntries(changes)} />
    </Card>
  );
}
