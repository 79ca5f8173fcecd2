import { Trash2Icon } from "lucide-react";
import { type ReactNode, useState } from "react";
import { api } from "~/api/client";
import { planned } from "~/api/costs";
import type { Input } from "~/api/operations";
import type { Owned } from "~/api/project";
import { useApi } from "~/api/queries";
import { withUndo } from "~/api/tasks";
import { undoDeletion, useWhyNotDestroy } from "~/api/trash";
import { formatHours } from "~/format/time";
import { Checkbox } from "~/ui/choice-fields";
import { ConfirmDialog } from "./ConfirmDialog";
import type { Action } from "./actions";

type Deletion = `${"vm" | "volume" | "image" | "template" | "vm_backup"}_delete`;

interface DeleteDialogProps {
  object: Owned & { id: string; name: string };
  operation: Deletion;
  input: Input<Deletion>;
  description?: string;
  /** Whether the user must type the name for a final deletion. */
  erasesData?: boolean;
  onAccepted?: () => void;
  children?: ReactNode;
}

/** Moves an object to the trash, or deletes it permanently. */
export function DeleteDialog({
  object,
  operation,
  input,
  description = "",
  erasesData,
  onAccepted,
  children,
}: DeleteDialogProps) {
  const [purge, setPurge] = useState(false);
  const settings = useApi("trash_settings_get", {}, { staleTime: 0, gcTime: 0 });
  const hours = settings.data?.available ? settings.data.retention_hours : 0;
  const isFinal = purge || hours === 0;
  const whyNotPurge = useWhyNotDestroy()(object);
  const request = { ...input, purge: purge ? 1 : undefined };
  const outcome = isFinal
    ? "This cannot be undone."
    : `You can restore it from the trash for ${formatHours(hours)}.`;

  async function remove() {
    const removal = await withUndo(api(operation, request), () => undoDeletion([object]));
    onAccepted?.();
    return removal;
  }

  return (
    <ConfirmDialog
      title={`Delete ${object.name}`}
      description={`${settings.data ? outcome : ""} ${description}`.trim()}
      submit="Delete"
      whyNot={settings.isPending ? "Checking the effects…" : undefined}
      requests={[planned(operation, request)]}
      typedName={isFinal && erasesData && !settings.isPending ? object.name : undefined}
      onSubmit={remove}
    >
      {children}
      {hours > 0 && (
        <Checkbox
          label="Delete permanently"
          hint={whyNotPurge ?? "Skips the trash."}
          disabled={!!whyNotPurge}
          value={purge}
          onChange={setPurge}
        />
      )}
    </ConfirmDialog>
  );
}

export const deleteAction = (props: DeleteDialogProps): Action => ({
  label: "Delete",
  icon: Trash2Icon,
  operation: props.operation,
  danger: true,
  dialog: <DeleteDialog {...props} />,
});
