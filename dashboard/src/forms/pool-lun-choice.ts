// Which of the chosen LUNs need consent before a pool may overwrite them.

import type { VisibleLun } from "~/api/generated/schema";

export interface LunChoice {
  luns: string[];
  erase: string[];
}

export const lunsWithData = (visible: VisibleLun[], chosen: string[]) =>
  visible.filter(({ wwid, contents }) => contents && chosen.includes(wwid));

/** What the user has yet to do. Attaching a datastore erases nothing, so it needs no consent. */
export function whyNotChosen(visible: VisibleLun[], { luns, erase }: LunChoice, attach = false) {
  if (luns.length === 0) return "Scan for LUNs, and choose at least one.";
  const unconfirmed = lunsWithData(visible, luns).find(({ wwid }) => !erase.includes(wwid));
  return unconfirmed && !attach ? `Confirm that ${unconfirmed.wwid} may be erased.` : undefined;
}
