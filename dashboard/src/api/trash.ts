import { formatDateTime } from "~/format/time";
import { useAccess } from "./access";
import { api } from "./client";
import { type Owned, projectOf } from "./project";
import type { Undo } from "./tasks";

/** Returns the reason why the user may not delete an object permanently. */
export function useWhyNotDestroy() {
  const access = useAccess();
  return (object: Owned) => {
    const project = access?.projects.find(({ id }) => id === projectOf(object));
    const actions = [...(access?.cluster ?? []), ...(project?.actions ?? [])];
    return actions.includes("destroy") ? undefined : "Your role lacks the action “destroy”.";
  };
}

/** Looks for deleted objects in the trash. */
export async function undoDeletion(objects: { id: string }[]): Promise<Undo> {
  const ids = new Set(objects.map(({ id }) => id));
  const entries = (await api("trash_list")).items.filter(({ id }) => ids.has(id));
  if (!entries[0]) return { text: "The deletion is final." };
  return {
    text: `In the trash until ${formatDateTime(entries[0].expires_at)}.`,
    run: async () => (await import("~/forms/trash")).restoreAll(entries),
  };
}
