import { type LucideIcon, Trash2Icon } from "lucide-react";
import { useState } from "react";
import { useCost } from "~/api/costs";
import type { PlannedRequest } from "~/api/generated/schema";
import type { Operation } from "~/api/operations";
import { sentence } from "~/format/text";
import { TextField } from "~/ui/text-fields";
import { FormDialog, type FormDialogProps } from "./FormDialog";
import type { Action } from "./actions";
import { ErrorNotice, WarningList } from "./notices";

interface ConfirmDialogProps extends FormDialogProps {
  /** The action's requests. The dialog shows the effects that the API's dry run finds. */
  requests?: PlannedRequest[];
  /** What the action destroys, if the API has no dry run for it. */
  losses?: string[];
  /** A name that the user must type, for actions that erase data. */
  typedName?: string;
}

export function ConfirmDialog({
  requests,
  losses = [],
  typedName,
  children,
  whyNot,
  ...dialog
}: ConfirmDialogProps) {
  const [typed, setTyped] = useState("");
  const unconfirmed = typedName && typed !== typedName ? `Type “${typedName}” first.` : undefined;
  const cost = useCost(requests);
  const { effects = [], refusals = [] } = cost.data ?? {};
  // A dry run that has failed does not block the action, which can be urgent.
  const unchecked = cost.isFetching ? "Checking the effects…" : undefined;
  return (
    <FormDialog danger whyNot={whyNot ?? unchecked ?? unconfirmed} {...dialog}>
      {children}
      <WarningList title="Effects" items={effects.map(sentence)} />
      <WarningList title="Would be refused" items={refusals.map(sentence)} />
      <ErrorNotice error={cost.error && `The effects are unknown. ${cost.error.message}`} />
      <WarningList title="You will lose" items={losses} />
      {typedName && (
        <TextField label={`Type “${typedName}” to confirm`} value={typed} onChange={setTyped} />
      )}
    </FormDialog>
  );
}

interface Destruction extends Omit<ConfirmDialogProps, "title"> {
  verb?: string;
  name: string;
  icon?: LucideIcon;
  operation: Operation;
}

/** An action that names what will be lost and asks for confirmation. */
export function destructiveAction({
  verb = "Delete",
  name,
  icon = Trash2Icon,
  operation,
  ...dialog
}: Destruction): Action {
  return {
    label: verb,
    icon,
    operation,
    danger: true,
    dialog: <ConfirmDialog title={`${verb} ${name}`} submit={verb} {...dialog} />,
  };
}
