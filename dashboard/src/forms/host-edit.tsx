import { api } from "~/api/client";
import type { Host } from "~/api/generated/schema";
import { saveInSteps } from "~/api/steps";
import { FormDialog } from "~/components/FormDialog";
import { NameField } from "~/forms/checked-fields";
import { useForm } from "~/ui/use-form";

export function HostEditForm({ host }: { host: Host }) {
  const {
    changes: { name, zone },
    bind,
  } = useForm({ name: host.name, zone: host.zone ?? "" });

  const save = () =>
    saveInSteps({
      name: !!name && (() => api("host_rename", { host: host.id, body: { name } })),
      zone:
        zone !== undefined &&
        (() => api("host_zone_set", { host: host.id, body: { zone: zone || null } })),
    });

  return (
    <FormDialog title={`Edit ${host.name}`} onSubmit={save}>
      <NameField {...bind("name")} />
      <NameField label="Zone" optional hint="A failure domain, such as a rack." {...bind("zone")} />
    </FormDialog>
  );
}
