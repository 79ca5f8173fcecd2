import * as Ariakit from "@ariakit/react";
import { Fragment, type ReactElement, type ReactNode } from "react";
import { Button } from "./Button";
import { useInputGuard } from "./input-guard";
import { createStore, useStore } from "./store";

const current = createStore<{ key: number; element: ReactElement } | undefined>(undefined);
let nextKey = 0;

/** Shows a dialog, replacing the open dialog if there is one. */
export function openDialog(element: ReactElement) {
  current.set({ key: nextKey++, element });
}

export function closeDialog() {
  current.set(undefined);
}

export const currentDialog = current.get;

export function DialogOutlet() {
  const dialog = useStore(current);
  return <Fragment key={dialog?.key}>{dialog?.element}</Fragment>;
}

export function Modal(props: Ariakit.DialogProps) {
  return (
    <Ariakit.Dialog open onClose={closeDialog} backdrop={<div className="backdrop" />} {...props} />
  );
}

export interface DialogProps {
  title: string;
  description?: ReactNode;
  wide?: boolean;
  /** Fills the height of the window, at its right edge. */
  sheet?: boolean;
  /** Whether closing loses input. By default, it does once any field has changed. */
  edited?: boolean;
  children?: ReactNode;
}

export function Dialog({ title, description, wide, sheet, edited, children }: DialogProps) {
  const { onChange, mayDiscard } = useInputGuard(edited);
  return (
    <Modal
      className="dialog"
      data-wide={wide}
      data-sheet={sheet}
      hideOnInteractOutside={false}
      onChange={onChange}
      onClose={(event) => (mayDiscard() ? closeDialog() : event.preventDefault())}
    >
      <div className="dialog-header">
        <Ariakit.DialogHeading>{title}</Ariakit.DialogHeading>
        {description && <Ariakit.DialogDescription>{description}</Ariakit.DialogDescription>}
      </div>
      {children}
    </Modal>
  );
}

/** A dialog without a form. */
export function InfoDialog({ children, actions, ...props }: DialogProps & { actions?: ReactNode }) {
  return (
    <Dialog edited={false} {...props}>
      <div className="dialog-body">{children}</div>
      <div className="form-footer">
        <Button onClick={closeDialog}>Close</Button>
        {actions}
      </div>
    </Dialog>
  );
}
