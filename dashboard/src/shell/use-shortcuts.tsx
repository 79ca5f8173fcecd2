import { useEffect, useRef } from "react";
import { navigate } from "wouter/use-browser-location";
import { currentDialog, openDialog } from "~/ui/Dialog";
import { mayLeavePage } from "~/ui/input-guard";
import { CommandPalette } from "./CommandPalette";
import { useDestinations } from "./navigation";

/** The time allowed between G and a page's key. */
const SEQUENCE_MS = 1500;
const TAKES_TEXT = "input:not([type=checkbox]), textarea, select, [role=menu]";

export function useShortcuts() {
  const destinations = useDestinations();
  const sequenceEnd = useRef(0);
  useEffect(() => {
    function commandFor({ key, ctrlKey, metaKey, altKey, timeStamp }: KeyboardEvent) {
      const focused = document.activeElement;
      if (currentDialog() || focused?.closest(".console-screen")) return;
      if (key === "k" && (ctrlKey || metaKey)) return () => openDialog(<CommandPalette />);
      if (ctrlKey || metaKey || altKey || focused?.closest(TAKES_TEXT)) return;

      const page =
        timeStamp < sequenceEnd.current && destinations.find((other) => other.key === key);
      sequenceEnd.current = key === "g" ? timeStamp + SEQUENCE_MS : 0;
      if (page) return () => mayLeavePage() && navigate(page.href);
      if (key === "/") return () => document.querySelector<HTMLElement>("[type=search]")?.focus();
    }

    function onKeyDown(event: KeyboardEvent) {
      const command = commandFor(event);
      if (!command) return;
      event.preventDefault();
      command();
    }

    addEventListener("keydown", onKeyDown);
    return () => removeEventListener("keydown", onKeyDown);
  }, [destinations]);
}
