// Saves a draft in one request, so that the VM gets all edits or none.

import { api } from "~/api/client";
import type { VmDifference } from "~/api/generated/schema";
import { finishTasks } from "~/api/tasks";
import { withNewVolume } from "~/api/volumes";
import { poolRequest } from "~/components/PoolField";
import { withQuotes } from "~/format/text";
import type { Draft } from "./draft";
import { isSize, makePlan, needsPlan, type PlanOptions } from "./plan";
import { type NewVolumes, nextStartRequest, settingsRequest } from "./request";
import { checkCapacity, rebootAndCheck } from "./restart";
import { hasGuest } from "./values";

export interface SaveOptions extends PlanOptions {
  restart: boolean;
}

/** The work that remains after the API has accepted a draft. Its result can name a task. */
type Remainder = () => Promise<unknown>;

export class RestartRequired extends Error {
  constructor(readonly blockers: VmDifference[]) {
    super(`Nothing was saved. The VM must restart to ${describeBlockers(blockers)}.`);
  }
}

export const describeBlockers = (blockers: VmDifference[]) =>
  withQuotes(blockers.map(({ description }) => description).join(", and to "));

/** Creates the volumes of new disks, which are deleted again if the API refuses the draft. */
export async function save(
  draft: Draft,
  options: SaveOptions,
  volumes: NewVolumes = {},
): Promise<Remainder> {
  const disk = draft.disks.find(({ key, values }) => !values.volume && !volumes[key]);
  if (!disk) return send(draft, options, volumes);
  const { size, pool, encrypted } = disk.values;
  const place = { ...poolRequest(pool), for_vm: draft.vm.id, host: draft.vm.host };
  return withNewVolume(
    draft.vm,
    { size, encrypted: encrypted || undefined, ...place },
    async (it) =>
      save(draft, options, { ...volumes, [disk.key]: (await finishTasks(it)).object.id }),
  );
}

async function send(draft: Draft, options: SaveOptions, volumes: NewVolumes): Promise<Remainder> {
  const { id: vm, revision } = draft.vm;
  const { edited } = draft.settings;
  const all = { ...settingsRequest(draft, edited, volumes), revision };
  // Unlike an apply, a reboot applies the earlier pending changes.
  const reboot = async () => options.restart && rebootAndCheck(vm);
  if (options.restart) await checkCapacity(draft);

  if (!needsPlan(draft, options.describe)) {
    if (edited.length > 0) await api("vm_update", { vm, body: all });
    return reboot;
  }

  const { later, now, whole, blockers } = await makePlan(draft, options, volumes);
  if (blockers.length > 0) {
    if (!options.restart) throw new RestartRequired(blockers);
    const applied = await api("vm_apply", { vm, body: { ...whole, allow_restart: true } });
    return async () => applied;
  }

  const next_start = hasGuest(draft.vm) ? nextStartRequest(draft, later, volumes) : undefined;
  const resizes = Object.keys(now.settings ?? {}).some(isSize);
  const changesDevices = now.disks ?? now.nics ?? next_start?.disks ?? next_start?.nics;
  // Unlike `next_start`, this request also works while some hosts are still to be updated.
  if (hasGuest(draft.vm) && !resizes && !changesDevices) {
    await api("vm_pending_update", { vm, body: all });
    return reboot;
  }

  const applied = await api("vm_apply", { vm, body: { ...now, next_start } });
  return () => finishTasks(applied).then(reboot);
}
