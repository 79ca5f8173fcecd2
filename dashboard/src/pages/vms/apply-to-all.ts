import { api } from "~/api/client";
import { describeError, needsConsent } from "~/api/errors";
import type { Vm } from "~/api/generated/schema";
import { finishTasks, withUndo, type Work } from "~/api/tasks";
import { undoDeletion } from "~/api/trash";
import { track } from "~/components/track";
import { plural } from "~/format/text";
import { closeDialog } from "~/ui/Dialog";
import { whilePageIsOpen } from "~/ui/unload-guard";

const CONCURRENCY = 16;
const LISTED_MAX = 10;

/** The selected VMs to which an action applies, and a reason for each of the others. */
export interface Batch {
  vms: Vm[];
  skipped?: string[];
}

type Step = (vm: Vm) => Promise<unknown>;

/** Closes the dialog, runs one task per VM, and reports the failures in one notification. */
export function applyToAll(title: string, vms: Vm[], send: Step, concurrency = CONCURRENCY) {
  const run = forEach(vms, (vm) => finishTasks(send(vm)), concurrency);
  report(title, vms, whilePageIsOpen(run));
}

export function deleteAll(title: string, vms: Vm[]) {
  const run = forEach(vms, (vm) => finishTasks(api("vm_delete", { vm: vm.id })));
  report(title, vms, whilePageIsOpen(run), () => undoDeletion(vms));
}

/** Like `applyToAll`, but sends every request first, because a guest may never finish its task. */
export function requestOfAll(title: string, vms: Vm[], send: Step) {
  const responses = new Map<Vm, unknown>();
  async function run() {
    const refused = await whilePageIsOpen(
      forEach(vms, async (vm) => responses.set(vm, await send(vm))),
    );
    const failed = await forEach([...responses.keys()], (vm) => finishTasks(responses.get(vm)));
    return [...refused, ...failed];
  }
  report(title, vms, run());
}

/** Returns a line for each failure. Once the user declines a risk, the other VMs are skipped. */
async function forEach(vms: Vm[], step: Step, concurrency = CONCURRENCY) {
  const queue = vms.values();
  const failures: string[] = [];
  async function work() {
    for (const vm of queue) {
      await step(vm).catch((error: unknown) => {
        failures.push(`${vm.name}: ${describeError(error).message}`);
        if (needsConsent(error)) for (const { name } of queue) failures.push(`${name}: Skipped.`);
      });
    }
  }
  await Promise.all(Array.from({ length: concurrency }, work));
  return failures;
}

function report(title: string, vms: Vm[], run: Promise<string[]>, undo?: Work["undo"]) {
  const outcome = run.then((failures) => {
    const summary = `${vms.length - failures.length} of ${vms.length} succeeded.`;
    if (failures.length > 0) throw new Error([summary, ...abbreviate(failures)].join("\n"));
  });
  closeDialog();
  void track(title, withUndo(outcome, undo));
}

export const nameOfAll = (vms: Vm[]) =>
  (vms.length === 1 && vms[0]?.name) || plural(vms.length, "VM");

export const listNames = (vms: Vm[]) => abbreviate(vms.map((vm) => vm.name)).join(", ");

export function abbreviate(items: string[]) {
  const more = items.length - LISTED_MAX;
  return more > 0 ? [...items.slice(0, LISTED_MAX), `and ${more} more`] : items;
}
