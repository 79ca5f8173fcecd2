import type { Task } from "~/api/generated/schema";
import { api } from "./client";
import { hasCode, RequestError } from "./errors";

const RETRY_MS = 2000;

export function taskError(task: Task) {
  const { phase } = task;
  return typeof phase === "object" && "failed" in phase
    ? new RequestError(phase.failed.error, task)
    : undefined;
}

export interface Work {
  task?: string;
  tasks?: string[];
  check?: () => Promise<void>;
  doneText?: () => Promise<string | undefined>;
  undo?: () => Promise<Undo>;
}

/** Whether and how a completed request can be undone. */
export interface Undo {
  text: string;
  run?: () => unknown;
}

type Observer = (task: Task) => void;

/** Adds a check to a response. It runs after the tasks, and throws if their result does not hold. */
export const withCheck = async <T>(request: Promise<T>, check: () => Promise<void>) => ({
  ...(await request),
  check,
});

/** Words the notification of a success for which "Completed" would say too much. */
export const withDoneText = async <T>(request: T | Promise<T>, doneText: Work["doneText"]) => ({
  ...(await request),
  doneText,
});

/** Offers Undo in the notification of a success. */
export const withUndo = async <T>(request: T | Promise<T>, undo: Work["undo"]) => ({
  ...(await request),
  undo,
});

/**
 * Waits for the tasks named in an API response, if any. Throws the error of a failed task or check.
 * `observe` gets each running task every few seconds.
 */
export async function finishTasks<T>(request: T | Promise<T>, observe?: Observer) {
  const response = await request;
  const { task, tasks = [], check } = (response ?? {}) as Work;
  await Promise.all((task ? [task] : tasks).map((id) => waitForTask(id, observe)));
  await check?.();
  return response;
}

async function waitForTask(id: string, observe?: Observer) {
  for (;;) {
    const task = await pollTask(id, observe ? 3 : 30);
    if (task.phase === "succeeded") return;
    if (task.phase !== "running") throw taskError(task);
    observe?.(task);
  }
}

/** A task outlives an interrupted connection, which therefore must not count as its failure. */
async function pollTask(task: string, wait: number) {
  for (;;) {
    try {
      return await api("task_get", { task, wait });
    } catch (error) {
      if (!hasCode(error, "unavailable", "timeout")) throw error;
      await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
    }
  }
}
