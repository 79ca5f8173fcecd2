import { createElement } from "react";
import { describeError } from "~/api/errors";
import { refreshQueries } from "~/api/refresh";
import { finishTasks } from "~/api/tasks";
import { showToast } from "~/ui/Toasts";
import { RemedyButton } from "./RemedyButton";

/** Follows a request and its tasks in a notification. Never rejects. */
export async function track(title: string, request: unknown) {
  const id = showToast({ state: "running", title });
  try {
    await finishTasks(request);
    showToast({ state: "done", title, detail: "Completed" }, id);
  } catch (error) {
    const { message, hint = "", remedy, task } = describeError(error);
    const detail = `${message} ${hint}`;
    const action = createElement(RemedyButton, { remedy, object: task?.object, message });
    if (task?.cancelled) showToast({ state: "cancelled", title, detail }, id);
    else showToast({ state: "failed", title: `${title} failed`, detail, action }, id);
  }
  refreshQueries();
}
