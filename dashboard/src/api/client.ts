import { endpoints } from "~/api/generated/endpoints";
import { askConsent } from "./consent";
import { needsConsent, RequestError } from "./errors";
import { type Arguments, buildRequest, type Operation, type Output } from "./operations";
import { selectedProject } from "./project";

/** A longer `Retry-After` comes from the sign-in throttle, of which the user must learn at once. */
const RETRY_AFTER_MAX_MS = 2000;
const RETRY_FOR_MS = 30_000;
/** The pauses before a write is sent again because no reply has arrived. */
const RESEND_AFTER_MS = [250, 1000];

let revision = 0;

/** The newest cluster revision that any response has carried. */
export const knownRevision = () => revision;

/** Calls an operation and returns its JSON result. Throws `RequestError`. */
export function api<O extends Operation>(operation: O, ...input: Arguments<O>) {
  return apiIn(selectedProject(), operation, ...input);
}

/** Like `api`, in a project that need not be the selected project. */
export async function apiIn<O extends Operation>(
  project: string | undefined,
  operation: O,
  ...[input]: Arguments<O>
) {
  const text = await (await send(project, operation, input)).text();
  return (text ? JSON.parse(text) : undefined) as Output<O>;
}

export function apiResponse<O extends Operation>(operation: O, ...[input]: Arguments<O>) {
  return send(selectedProject(), operation, input);
}

/** Repeats a request that would end a protection or endanger a guest, if the user accepts that. */
async function send(project: string | undefined, operation: Operation, input: unknown) {
  try {
    return await sendOnce(project, operation, input, new Headers());
  } catch (error) {
    if (!needsConsent(error) || !(await askConsent(error.message))) throw error;
    return sendOnce(project, operation, input, new Headers({ "Lqx-Accept-Risk": "1" }));
  }
}

async function sendOnce(
  project: string | undefined,
  operation: Operation,
  input: unknown,
  headers: Headers,
) {
  // A follower can lag behind a write that it forwarded. `at_least` makes the read wait.
  const at_least = endpoints[operation].replicated && revision > 0 ? revision : undefined;
  const { url, method, body } = buildRequest(operation, { ...(input as object), at_least });
  if (body) headers.set("Content-Type", "application/json");
  // Grants are listed with their scope, and the header would hide those on the cluster.
  if (project && operation !== "grant_list") headers.set("Lqx-Project", project);
  if (method !== "GET") headers.set("Idempotency-Key", crypto.randomUUID());
  const response = await fetchWithRetries(
    url,
    { method, headers, body },
    endpoints[operation].idempotent,
  );
  if (!response.ok) throw RequestError.fromResponse(response.status, await response.text());
  revision = Math.max(revision, Number(response.headers.get("Lqx-Revision")));
  return response;
}

/**
 * Repeats a request while the host limits the user's write rate. An `idempotent` write is also
 * repeated after a lost reply, and then returns the result of its first attempt.
 */
async function fetchWithRetries(url: string, request: RequestInit, idempotent: boolean) {
  const resends = idempotent ? [...RESEND_AFTER_MS] : [];
  const deadline = performance.now() + RETRY_FOR_MS;
  for (let backoff = 250; ; backoff = Math.min(backoff * 2, 4000)) {
    const response = await fetch(url, request).catch(() => undefined);
    if (!response) {
      if (resends.length === 0) throw RequestError.unreachable(request.method !== "GET");
      await sleep(resends.shift());
      continue;
    }
    const retryAfter = Number(response.headers.get("Retry-After") ?? Infinity) * 1000;
    const pause = Math.max(retryAfter, backoff) * (1 + Math.random() / 2);
    const isBrief = retryAfter <= RETRY_AFTER_MAX_MS && performance.now() + pause < deadline;
    if (response.status !== 429 || !isBrief) return response;
    await sleep(pause);
  }
}

const sleep = (ms?: number) => new Promise((resolve) => setTimeout(resolve, ms));
