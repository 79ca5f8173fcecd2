import { describeError } from "~/api/errors";
import type { Vm } from "~/api/generated/schema";
import { finishTasks } from "~/api/tasks";
import { track } from "~/components/track";
import { closeDialog } from "~/ui/Dialog";
import { whilePageIsOpen } from "~/ui/unload-guard";

const LISTED_MAX = 10;

/** Closes the dialog, sends one request per VM, and reports the failures in one notification. */
export function applyToAll(
  title: string,
  vms: Vm[],
  send: (vm: Vm) => Promise<unknown>,
  concurrency = 16,
) {
  const queue = vms.values();
  const failures: string[] = [];
  async function work() {
    for (const vm of queue) {
      await finishTasks(send(vm)).catch((error: unknown) =>
        failures.push(`${vm.name}: ${describeError(error).message}`),
      );
    }
  }
  async function run() {
    await whilePageIsOpen(Promise.all(Array.from({ length: concurrency }, work)));
    const summary = `${vms.length - failures.length} of ${vms.length} succeeded.`;
    if (failures.length > 0) throw new Error([summary, ...abbreviate(failures)].join("\n"));
  }
  closeDialog();
  void track(title, run());
}

export const listNames = (vms: Vm[]) => abbreviate(vms.map((vm) => vm.name)).join(", ");

function abbreviate(items: string[]) {
  const more = items.length - LISTED_MAX;
  return more > 0 ? [...items.slice(0, LISTED_MAX), `and ${more} more`] : items;
}
