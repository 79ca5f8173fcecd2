import { ImportIcon, ScanSearchIcon } from "lucide-react";
import { api } from "~/api/client";
import type { Finding, Pool } from "~/api/generated/schema";
import { destructiveAction } from "~/components/ConfirmDialog";
import { FormDialog } from "~/components/FormDialog";
import type { Action } from "~/components/actions";
import { withQuotes } from "~/format/text";

/** Checks a restored pool, or without one searches all storage. */
export const surveyAction = (pool?: Pool): Action => ({
  label: pool ? "Survey after restore" : "Survey storage",
  icon: ScanSearchIcon,
  operation: "survey_start",
  inAnyState: true,
  dialog: (
    <FormDialog
      title={`Survey ${pool?.name ?? "storage"}`}
      description={
        pool
          ? "Updates the volumes' records to what the pool holds. Its VMs must be powered off, and their next backups read everything."
          : "Searches all storage for unknown data and missing volumes. VMs keep running."
      }
      submit="Survey"
      onSubmit={() => api("survey_start", { body: { pool: pool?.id } })}
    />
  ),
});

export function findingActions(finding: Finding): Action[] {
  const { id, kind, subject, location, detail } = finding;
  const adopt: Action = {
    label: "Adopt",
    icon: ImportIcon,
    operation: "survey_adopt",
    dialog: (
      <FormDialog
        title={`Adopt ${subject}`}
        description={
          kind === "unknown_volume"
            ? "Adds the data to the default project as a volume."
            : `${subject} uses this data from now on. Its VM must be powered off.`
        }
        submit="Adopt"
        onSubmit={() => api("survey_adopt", { body: { id } })}
      />
    ),
  };
  const remove = destructiveAction({
    name: subject,
    operation: "survey_delete",
    description: "Make sure that no other cluster and no unregistered VM uses this data.",
    typedName: subject,
    losses: [withQuotes(`The data in ${location}: ${detail}`)],
    onSubmit: () => api("survey_delete", { body: { id } }),
  });
  return [...(finding.can_adopt ? [adopt] : []), ...(finding.can_delete ? [remove] : [])];
}
