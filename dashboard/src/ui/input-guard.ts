// Asks before Escape, Back, a link or a reload discards what the user has entered.

import { type SyntheticEvent, useEffect, useState } from "react";

/** The address of each form that has unsaved input. */
const unsaved = new Set<{ href: string }>();

const confirmLoss = () => confirm("Discard your unsaved input?");

export const mayLeavePage = () => unsaved.size === 0 || confirmLoss();

/** Pass `onChange` to an element around the fields, unless the form knows whether it is `edited`. */
export function useInputGuard(edited?: boolean) {
  const [typed, setTyped] = useState(false);
  const hasInput = edited ?? typed;
  useEffect(() => {
    if (!hasInput) return;
    const form = { href: location.href };
    unsaved.add(form);
    return () => void unsaved.delete(form);
  }, [hasInput]);
  return {
    onChange: ({ target }: SyntheticEvent) =>
      (target as HTMLInputElement).type === "search" || setTyped(true),
    mayDiscard: () => !hasInput || confirmLoss(),
  };
}

/** Call before the router starts, so that the router does not see a refused navigation. */
export function guardNavigation() {
  addEventListener("beforeunload", (event) => unsaved.size > 0 && event.preventDefault());
  addEventListener("popstate", (event) => {
    const [form] = unsaved;
    if (!form || new URL(form.href).pathname === location.pathname || confirmLoss()) return;
    event.stopImmediatePropagation();
    history.pushState(null, "", form.href);
  });
  addEventListener("click", guardLink, { capture: true });
}

function guardLink(event: MouseEvent) {
  const link = (event.target as Element).closest<HTMLAnchorElement>("a:not([download], [target])");
  const opensTab = event.ctrlKey || event.metaKey || event.shiftKey;
  if (!link || opensTab || link.pathname === location.pathname || mayLeavePage()) return;
  event.preventDefault();
  event.stopPropagation();
}
