import { type LucideIcon, PlusIcon } from "lucide-react";
import type { ReactElement } from "react";
import { reasonIn, type Subject, useWhyNot } from "~/api/availability";
import type { Operation } from "~/api/operations";
import { useItems } from "~/api/queries";
import { Button, type ButtonVariant } from "~/ui/Button";
import { openDialog } from "~/ui/Dialog";
import { Menu, MenuItem } from "~/ui/Menu";

/** Something the user can do from a button or a menu. */
export interface Action {
  label: string;
  icon?: LucideIcon;
  danger?: boolean;
  /** The operation whose availability enables the control. */
  operation?: Operation;
  /** Only the user's role decides about `operation`, whatever the subject's state. */
  inAnyState?: boolean;
  /** An entry of `Vm.can` that must also be available. */
  can?: string;
  /** A reason that the API reported elsewhere, such as in a plan. */
  whyNot?: string;
  dialog?: ReactElement;
  run?: () => unknown;
}

export function runAction({ dialog, run }: Action) {
  if (dialog) openDialog(dialog);
  else run?.();
}

export function ActionButton({
  subject,
  variant,
  ...action
}: Action & { subject?: Subject; variant?: ButtonVariant }) {
  const whyNot = useWhyNot(subject)(action.operation, action.can) ?? action.whyNot;
  return (
    <Button variant={variant} icon={action.icon} whyNot={whyNot} onClick={() => runAction(action)}>
      {action.label}
    </Button>
  );
}

export function CreateButton(action: Action) {
  return <ActionButton variant="primary" icon={PlusIcon} {...action} />;
}

interface ActionMenuProps {
  name: string;
  subject?: Subject;
  actions: () => Action[];
}

export function ActionMenu(props: ActionMenuProps) {
  return (
    <Menu label={`Actions for ${props.name}`}>
      <ActionItems {...props} />
    </Menu>
  );
}

function ActionItems({ subject, actions }: ActionMenuProps) {
  const inThisState = useWhyNot(subject);
  const byRole = useItems("session_actions");
  const whyNot = ({ operation, can, inAnyState }: Action) =>
    inAnyState ? reasonIn(byRole, operation) : inThisState(operation, can);
  return actions().map((action) => (
    <MenuItem
      key={action.label}
      {...action}
      whyNot={whyNot(action) ?? action.whyNot}
      onClick={() => runAction(action)}
    />
  ));
}
