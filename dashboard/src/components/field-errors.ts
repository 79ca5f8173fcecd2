// Finds the field of a form to which an error from the API belongs.

import { hasCode, RequestError } from "~/api/errors";
import { inFieldUnits, splitFieldProblem } from "~/format/api-wording";
import { sentence } from "~/format/text";

type Control = Pick<HTMLInputElement, "name" | "type" | "value" | "dataset">;

/** Returns nothing unless exactly one control fits, because a wrong place would mislead. */
export function placeError<C extends Control>(error: unknown, controls: C[]) {
  if (!(error instanceof RequestError) || error.remedy) return undefined;
  const field = splitFieldProblem(error.original);
  const [control, other] = controls.filter((it) =>
    field ? it.name.split(".").at(-1) === field.key : isSubject(it, error),
  );
  if (!control || other) return undefined;
  const message = field
    ? sentence(inFieldUnits(field.problem, Number(control.dataset.scale ?? 1)))
    : error.message;
  return { control, text: `${message} ${error.hint}`.trim() };
}

function isSubject({ name, type, value }: Control, error: RequestError) {
  const message = error.original.replace(/[`"]/g, "");
  const isInvalid = hasCode(error, "invalid", "bad_request");
  // The API never repeats a secret.
  if (type === "password") return isInvalid && !!name && message.includes(name);
  if (type !== "text" || !value) return false;
  if (hasCode(error, "exists"))
    return message.includes(` ${value} already exists`) || message.includes(` ${value} is already`);
  return (
    isInvalid &&
    (message.startsWith(`${value} is not `) ||
      (message.startsWith("invalid ") && message.includes(` ${value}: `)))
  );
}
