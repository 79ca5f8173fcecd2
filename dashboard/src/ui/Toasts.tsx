import { BanIcon, CircleAlertIcon, CircleCheckIcon, LoaderCircleIcon, XIcon } from "lucide-react";
import type { ReactNode } from "react";
import { Button } from "./Button";
import { createStore, useStore } from "./store";

interface Toast {
  state: "running" | "done" | "cancelled" | "failed";
  title: string;
  detail?: string;
  action?: ReactNode;
}

const DONE_VISIBLE_MS = 3000;
const ACTION_VISIBLE_MS = 15_000;
const ICONS = {
  running: <LoaderCircleIcon className="spin" />,
  done: <CircleCheckIcon data-tone="success" />,
  cancelled: <BanIcon />,
  failed: <CircleAlertIcon data-tone="danger" />,
};

const toasts = createStore(new Map<number, Toast>());
let nextId = 0;

/** Shows a notification, or replaces the one with this ID. Failures stay until dismissed. */
export function showToast(toast: Toast, id = nextId++) {
  const kept = [...toasts.get()].filter(([, other]) => other.state !== "done");
  toasts.set(new Map(kept).set(id, toast));
  if (["done", "cancelled"].includes(toast.state))
    setTimeout(() => dismissToast(id), toast.action ? ACTION_VISIBLE_MS : DONE_VISIBLE_MS);
  return id;
}

export function dismissToast(id: number) {
  toasts.set(new Map([...toasts.get()].filter(([other]) => other !== id)));
}

export function Toasts() {
  return (
    <section className="toasts" aria-label="Notifications" aria-live="polite">
      {[...useStore(toasts)].map(([id, { state, title, detail, action }]) => (
        <div key={id} className="toast" data-state={state}>
          {ICONS[state]}
          <div className="grow">
            <strong>{title}</strong>
            {detail && <p>{detail}</p>}
            {action}
          </div>
          {state !== "done" && (
            <Button
              variant="ghost"
              icon={XIcon}
              aria-label="Dismiss"
              onClick={() => dismissToast(id)}
            />
          )}
        </div>
      ))}
    </section>
  );
}
