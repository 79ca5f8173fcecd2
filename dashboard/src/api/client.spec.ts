import { expect, test } from "@playwright/test";
import { apiIn } from "./client";
import { answerQuestions, questions } from "./consent";

const realFetch = globalThis.fetch;
test.afterEach(() => {
  globalThis.fetch = realFetch;
});

/** Refuses one request for each `Retry-After` value. Returns the key of each attempt. */
function refuse(...waits: string[]) {
  const keys: (string | null)[] = [];
  globalThis.fetch = (_url, request) => {
    keys.push(new Headers(request?.headers).get("Idempotency-Key"));
    const wait = waits.shift();
    if (!wait) return Promise.resolve(new Response(null, { status: 204 }));
    const error = { code: "rate_limited", message: "too many", hint: "wait" };
    return Promise.resolve(Response.json(error, { status: 429, headers: { "Retry-After": wait } }));
  };
  return keys;
}

const write = () => apiIn(undefined, "project_delete", { project: "old" });

test("a brief 429 is retried with the same idempotency key", async () => {
  const keys = refuse("0");
  await write();
  expect(keys).toEqual([expect.any(String), keys[0]]);
});

test("the sign-in throttle's 429 is reported at once", async () => {
  const keys = refuse("3");
  await expect(write()).rejects.toMatchObject({ code: "rate_limited" });
  expect(keys).toHaveLength(1);
});

test("a write whose reply is lost is sent again with the same idempotency key", async () => {
  const keys = refuse();
  const answer = globalThis.fetch;
  globalThis.fetch = async (...request) => {
    const response = await answer(...request);
    if (keys.length === 1) throw new TypeError("Failed to fetch");
    return response;
  };
  await write();
  expect(keys).toEqual([expect.any(String), keys[0]]);
});

test("only the requests whose risk the user has accepted are repeated", async () => {
  const sent: (string | null)[] = [];
  globalThis.fetch = (_url, request) => {
    const consent = new Headers(request?.headers).get("Lqx-Accept-Risk");
    sent.push(consent);
    if (consent) return Promise.resolve(new Response(null, { status: 204 }));
    const error = { code: "consent_required", reason: "risk_not_accepted", message: "a", hint: "" };
    return Promise.resolve(Response.json(error, { status: 409 }));
  };
  const accepted = write();
  await expect.poll(questions.get).toHaveLength(1);
  const seen = questions.get();
  const declined = write();
  await expect.poll(questions.get).toHaveLength(2);
  answerQuestions(seen, true);
  await accepted;
  answerQuestions(questions.get(), false);
  await expect(declined).rejects.toMatchObject({ hint: "The change was not made." });
  expect(sent).toEqual([null, null, "1"]);
});
