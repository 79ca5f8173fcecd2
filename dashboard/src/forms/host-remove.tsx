import { useState } from "react";
import { navigate } from "wouter/use-browser-location";
import { useWhyNot } from "~/api/availability";
import { api } from "~/api/client";
import type { Host } from "~/api/generated/schema";
import { useItems } from "~/api/queries";
import { ConfirmDialog } from "~/components/ConfirmDialog";
import { formatMib } from "~/format/units";
import { paths } from "~/paths";
import { Checkbox } from "~/ui/choice-fields";

export function HostRemoveForm({ host }: { host: Host }) {
  const [force, setForce] = useState(false);
  const volumes = useItems("volume_list").filter(
    (volume) => volume.host === host.id && !volume.pool,
  );
  const whyNot = useWhyNot(force ? undefined : { kind: "host", id: host.id })("host_remove");
  const stored = [
    "Every VM, image and pool that exists only on this host",
    ...volumes.map(({ name, size }) => `All data on ${name} (${formatMib(size)})`),
  ];

  async function remove() {
    const removed = await api("host_remove", { host: host.id, force: force ? 1 : undefined });
    navigate(paths.hosts);
    return removed;
  }

  return (
    <ConfirmDialog
      title={`Remove ${host.name}`}
      submit="Remove"
      whyNot={whyNot}
      typedName={host.name}
      losses={[`The membership of ${host.name} in this cluster`, ...(force ? stored : [])]}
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
