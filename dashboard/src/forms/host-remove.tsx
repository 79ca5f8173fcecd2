import { useState } from "react";
import { navigate } from "wouter/use-browser-location";
import { useWhyNot } from "~/api/availability";
import { api } from "~/api/client";
import { planned } from "~/api/costs";
import type { Host } from "~/api/generated/schema";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { paths } from "~/paths";
import { Checkbox } from "~/ui/choice-fields";

export function HostRemoveForm({ host }: { host: Host }) {
  const [force, setForce] = useState(false);
  const input = { host: host.id, force: force ? 1 : undefined };
  const whyNot = useWhyNot(force ? undefined : { kind: "host", id: host.id })("host_remove");
  const stored = force ? ["Every VM, image and pool that exists only on this host"] : [];

  async function remove() {
    const removed = await api("host_remove", input);
    navigate(paths.hosts);
    return removed;
  }

  return (
    <ConfirmDialog
      title={`Remove ${host.name}`}
      submit="Remove"
      whyNot={whyNot}
      typedName={host.name}
      requests={[planned("host_remove", input)]}
      losses={[`The membership of ${host.name} in this cluster`, ...stored]}
      onSubmit={remove}
    >
      {host.phase === "silent" && (
        <Checkbox
          label="Force the removal"
          hint="For a host that is permanently lost."
          value={force}
          onChange={setForce}
        />
      )}
    </ConfirmDialog>
  );
}
