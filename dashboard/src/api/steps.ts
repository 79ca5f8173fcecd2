// Saves a form for which the API has no single request.

import { describeError } from "./errors";

export class PartlySaved extends Error {
  constructor(saved: string[], unsaved: string[], cause: unknown) {
    const summary = `Saved: ${saved.join(", ")}. Not saved: ${unsaved.join(", ")}.`;
    super(`${summary} ${describeError(cause).message}`, { cause });
  }
}

/**
 * Sends the requests in order, by the names of what they save, and skips those that are `false`.
 * Put the request first that is most likely to be refused, so that a refusal usually saves nothing.
 */
export async function saveInSteps(steps: Record<string, false | (() => Promise<unknown>)>) {
  const names = Object.keys(steps).filter((name) => steps[name]);
  for (const [index, name] of names.entries()) {
    try {
      await (steps[name] as () => Promise<unknown>)();
    } catch (error) {
      throw index > 0 ? new PartlySaved(names.slice(0, index), names.slice(index), error) : error;
    }
  }
}
