import { createElement } from "react";
import { describeError } from "~/api/errors";
import { refreshQueries } from "~/api/refresh";
import { finishTasks, type Work } from "~/api/tasks";
import { withQuotes } from "~/format/text";
import { Button } from "~/ui/Button";
import { dismissToast, showToast } from "~/ui/Toasts";
import { RemedyButton } from "./RemedyButton";

/** Follows a request and its tasks in a notification. Never rejects. */
export async function track(title: string, request: unknown) {
  const id = showToast({ state: "running", title });
  try {
    let shown: string | undefined;
    const response = await finishTasks(request, ({ waiting }) => {
      const detail = waiting ? `Waiting: ${withQuotes(waiting.cause)}` : undefined;
      // A notification that the user has dismissed returns only with news.
      if (detail !== shown) showToast({ state: "running", title, detail }, id);
      shown = detail;
    });
    const work = response as Work | undefined;
    const done = (await work?.doneText?.()) ?? "Completed";
    // The request has succeeded, even if this lookup fails.
    const undo = await work?.undo?.().catch(() => undefined);
    function onClick() {
      dismissToast(id);
      undo?.run?.();
    }
    const action = undo?.run && createElement(Button, { onClick }, "Undo");
    showToast({ state: "done", title, detail: undo ? `${done}\n${undo.text}` : done, action }, id);
  } catch (error) {
    const { message, hint = "", remedy, task } = describeError(error);
    const detail = `${message} ${hint}`;
    const action = createElement(RemedyButton, { remedy, object: task?.object, message });
    if (task?.cancelled) showToast({ state: "cancelled", title, detail }, id);
    else showToast({ state: "failed", title: `${title} failed`, detail, action }, id);
  }
  refreshQueries();
}
