import { LockIcon } from "lucide-react";
import { api } from "~/api/client";
import type { Pool, Project } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import type { Action } from "~/components/actions";
import { Checkbox } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";

type Kind = "pool" | "project";

export const encryptionPolicyAction = (kind: Kind, owner: Pool | Project): Action => ({
  label: "Encryption policy",
  icon: LockIcon,
  operation: `${kind}_encryption_set`,
  dialog: <PolicyForm kind={kind} owner={owner} />,
});

function PolicyForm({ kind, owner }: { kind: Kind; owner: Pool | Project }) {
  const { values: body, bind } = useForm({ required: !!owner.encryption_required });
  return (
    <FormDialog
      title={`Encryption policy of ${owner.name}`}
      onSubmit={() =>
        kind === "pool"
          ? api("pool_encryption_set", { pool: owner.id, body })
          : api("project_encryption_set", { project: owner.id, body })
      }
    >
      <Checkbox
        label="Require encryption"
        hint="Every new or moved volume is encrypted. Existing volumes do not change."
        {...bind("required")}
      />
    </FormDialog>
  );
}
