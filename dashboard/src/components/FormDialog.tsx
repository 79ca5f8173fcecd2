import { refreshQueries } from "~/api/refresh";
import { Button } from "~/ui/Button";
import { closeDialog, currentDialog, Dialog, type DialogProps } from "~/ui/Dialog";
import { type Alternative, Form } from "./Form";
import { track } from "./track";

export interface FormDialogProps extends DialogProps {
  submit?: string;
  danger?: boolean;
  whyNot?: string;
  /** Stays visible beside the buttons while a long form scrolls. */
  summary?: string;
  alternative?: Alternative;
  /** Sends the request. May open another dialog to show the result. */
  onSubmit: () => unknown;
}

/** Closes once the API accepts the request, then follows the request's tasks in a notification. */
export function FormDialog({
  title,
  description,
  wide,
  sheet,
  edited,
  submit = "Save",
  summary,
  alternative,
  onSubmit,
  ...form
}: FormDialogProps) {
  async function send(request: () => unknown) {
    const dialog = currentDialog();
    try {
      const response = await request();
      if (currentDialog() === dialog) {
        closeDialog();
        void track(title, response);
      } else if (response) {
        void track(title, response);
      }
    } catch (error) {
      // A dialog that the user has closed in the meantime cannot show the error.
      if (currentDialog() !== dialog) void track(title, Promise.reject(error));
      throw error;
    } finally {
      refreshQueries();
    }
  }
  return (
    <Dialog {...{ title, description, wide, sheet, edited }}>
      <Form
        {...form}
        submit={submit}
        onSubmit={() => send(onSubmit)}
        alternative={alternative && { ...alternative, onSubmit: () => send(alternative.onSubmit) }}
        secondary={
          <>
            {summary && <small className="grow">{summary}</small>}
            <Button onClick={closeDialog}>Cancel</Button>
          </>
        }
      />
    </Dialog>
  );
}

/** For a request that only begins the work: closes the dialog without reporting completion. */
export async function accepted(request: Promise<unknown>) {
  const dialog = currentDialog();
  await request;
  if (currentDialog() === dialog) closeDialog();
}
