import type { ApiError, ErrorCode, Remedy, Task } from "~/api/generated/schema";
import { sentence } from "~/format/text";

const RISK_NOT_ACCEPTED = "risk_not_accepted";

/** An error from the API, a failed task or a lost connection. */
export class RequestError extends Error {
  readonly code: ErrorCode;
  readonly reason?: string | null;
  readonly hint: string;
  readonly remedy?: Remedy | null;
  readonly task?: Task;
  /** The message in the API's own words. */
  readonly original: string;

  constructor(error: ApiError, task?: Task) {
    const isConflict = error.code === "revision_conflict";
    super(sentence(error.message));
    this.original = error.message;
    this.code = error.code;
    this.reason = error.reason;
    this.hint = sentence(error.remedy?.text ?? error.hint);
    if (isConflict) this.hint = "Nothing was saved. Open it again to see its current settings.";
    // This error is shown only after the user has declined.
    if (error.reason === RISK_NOT_ACCEPTED) this.hint = "The change was not made.";
    this.remedy = error.remedy;
    this.task = task;
  }

  static unreachable(afterWrite = false) {
    return new RequestError({
      code: "unavailable",
      message: `the host is unreachable${afterWrite ? ", and may or may not have made the change" : ""}`,
      hint: "check your connection, or open the dashboard on another host",
    });
  }

  static fromResponse(status: number, body: string) {
    try {
      return new RequestError(JSON.parse(body) as ApiError);
    } catch {
      return new RequestError({
        code: "internal",
        message: `the request failed with HTTP status ${status}`,
        hint: "check the host log and any proxy in front of the host",
      });
    }
  }
}

export function hasCode(error: unknown, ...codes: ErrorCode[]) {
  return error instanceof RequestError && codes.includes(error.code);
}

export function needsConsent(error: unknown): error is RequestError {
  return error instanceof RequestError && error.reason === RISK_NOT_ACCEPTED;
}

export function describeError(error: unknown) {
  const { hint, remedy, task } = error instanceof RequestError ? error : {};
  return { message: error instanceof Error ? error.message : String(error), hint, remedy, task };
}

/** Turns `not_found` into null. */
export async function ifExists<T>(request: Promise<T>) {
  try {
    return await request;
  } catch (error) {
    if (hasCode(error, "not_found")) return null;
    throw error;
  }
}
