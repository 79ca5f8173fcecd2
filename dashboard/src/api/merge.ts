// Many updates replace all of an object's settings. An edit form must therefore lay its changes
// over the current object, or it would undo what another user has saved in the meantime.

import { useRef, useState } from "react";
import { humanize } from "~/format/text";

type Fields = Record<string, unknown>;

/** The object when the form opened and now, and the form's request at the same two times. */
type Versions = Record<"before" | "theirs" | "unedited" | "mine", Fields>;

/**
 * Returns a function that gives the request to save: `body` with other users' changes and the
 * current revision. `opened` is the object that the form shows, with the keys of `body` at its top
 * level or in its `spec`, and `read` fetches it again. If both sides have changed the same value,
 * the function throws once, and this user's value wins on the next call.
 */
export function useMerge<Body extends object, Stored extends object>(
  body: Body,
  opened: Stored | null | undefined,
  read: (opened: Stored) => Promise<object | null | undefined>,
) {
  const [unedited] = useState(body as Fields);
  const reported = useRef("");
  return async () => {
    const current = opened && (await read(opened));
    if (!current) return body;
    const versions = {
      before: flat(opened),
      theirs: flat(current),
      unedited,
      mine: body as Fields,
    };
    const { merged, conflicts } = mergeEdits(versions);
    const state = JSON.stringify(conflicts.map((key) => [key, versions.theirs[key]]));
    if (conflicts.length > 0 && state !== reported.current) {
      reported.current = state;
      throw new Error(
        `Nothing was saved, because someone else has also changed: ${conflicts.map(humanize).join(", ")}. ` +
          "Save again to replace their change, or cancel to see it.",
      );
    }
    return { ...merged, revision: versions.theirs.revision } as Body;
  };
}

/** `conflicts` has the keys in which both sides changed the same value. `merged` has mine for it. */
export function mergeEdits(versions: Versions, keys = Object.keys(versions.mine)) {
  const conflicts: string[] = [];
  function mergeValue(key: string) {
    const [before, theirs, unedited, mine] = [
      versions.before[key],
      versions.theirs[key],
      versions.unedited[key],
      versions.mine[key],
    ];
    if (isSame(before, theirs) || isSame(mine, theirs)) return mine;
    if (isSame(unedited, mine)) return theirs;
    if (isFields(before) && isFields(theirs) && isFields(unedited) && isFields(mine)) {
      const inner = mergeEdits(
        { before, theirs, unedited, mine },
        Object.keys({ ...mine, ...theirs }),
      );
      if (inner.conflicts.length > 0) conflicts.push(key);
      // One side has replaced a variant, such as `daily`, so the two cannot be combined.
      const isReplaced = (it: string) => isFields(before[it]) && !(mine[it] && theirs[it]);
      return inner.conflicts.some(isReplaced) ? mine : inner.merged;
    }
    if (isNames(theirs) && isNames(unedited) && isNames(mine)) {
      const added = mine.filter((it) => !unedited.includes(it));
      const removed = unedited.filter((it) => !mine.includes(it));
      const both = [...new Set([...theirs, ...added])].filter((it) => !removed.includes(it));
      // A new order cannot be merged, and an empty list can mean "all".
      if (added.length + removed.length > 0 && both.length * mine.length * theirs.length > 0)
        return both;
    }
    conflicts.push(key);
    return mine;
  }
  const merged: Fields = Object.fromEntries(keys.map((key) => [key, mergeValue(key)]));
  return { merged, conflicts };
}

const flat = (object: { spec?: object }): Fields => ({ ...object.spec, ...object });

const isSame = (a: unknown, b: unknown) => JSON.stringify(a ?? null) === JSON.stringify(b ?? null);

const isFields = (value: unknown): value is Fields =>
  !!value && typeof value === "object" && !Array.isArray(value);

const isNames = (value: unknown): value is string[] =>
  Array.isArray(value) && value.every((it) => typeof it === "string");
