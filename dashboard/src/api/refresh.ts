// Updates the query cache after changes in the cluster.

import type { VmList } from "~/api/generated/schema";
import { api } from "./client";
import { ifExists } from "./errors";
import { isUsableIn, selectedProject } from "./project";
import { apiQuery, queryClient } from "./queries";

/** Above this number of changed VMs, one list request is cheaper than a request for each VM. */
const VM_PATCH_MAX = 50;
const VM_HEAD_START_MS = 100;
/** Ordinary refreshes skip the VM list, which is patched, and expensive or audited reads. */
const SKIPPED =
  /^vm_(list|usage_list|agent|screenshot|(import|apply)_preview|(backup|snapshot)_restore_preview)$|^pool_((evacuation_)?plan|vm_list)$|^volume_move_preview$|^dry_run$|^import_(source_vm_list|plan_preview)$|^host_network_test$|^backup_file_get$|_history|timeline|_logs$/;

const waiting = new Set<string>();

/** Refetches the queries on screen and marks the others as stale. */
export function refreshQueries(matches = (operation: string) => !SKIPPED.test(operation)) {
  for (const query of queryClient.getQueryCache().getAll()) {
    const { queryKey, queryHash } = query;
    if (!matches(String(queryKey[0])) || waiting.has(queryHash)) continue;
    // A request in flight may predate the change. Cancelling it could starve a slow query.
    waiting.add(queryHash);
    void Promise.allSettled([query.promise]).then(() => {
      waiting.delete(queryHash);
      return queryClient.invalidateQueries({ queryKey, exact: true });
    });
  }
}

const changedVms = new Set<string>();
let patching = Promise.resolve();

/** Updates some entries of the VM list, which can be many megabytes in size. */
export function refreshVms(ids: string[]) {
  ids.forEach((id) => changedVms.add(id));
  patching = patching.then(patchVmList).catch(refetchVmList);
}

/** Lets a pending update of the VM list reach the screen before less urgent requests start. */
export async function afterVmUpdate() {
  const pause = (ms: number) => new Promise((resolve) => setTimeout(resolve, ms));
  await Promise.race([patching, pause(VM_HEAD_START_MS)]);
  // The query cache notifies components from a timer.
  await pause(0);
}

const refetchVmList = () => refreshQueries((operation) => operation === "vm_list");

async function patchVmList() {
  const { queryKey } = apiQuery("vm_list");
  const query = queryClient.getQueryCache().find({ queryKey });
  await query?.promise;
  const ids = new Set(changedVms);
  changedVms.clear();
  if (!query || ids.size === 0) return;
  if (ids.size > VM_PATCH_MAX || query.state.isInvalidated) return refetchVmList();

  const fetched = await Promise.all(
    [...ids].map(async (id) => ({ id, vm: await ifExists(api("vm_get", { vm: id })) })),
  );
  queryClient.setQueryData<VmList>(queryKey, (list) => {
    if (!list) return list;
    const items = [...list.items];
    for (const { id, vm } of fetched) {
      const index = items.findIndex((it) => it.id === id);
      if (vm && isUsableIn(selectedProject(), vm)) items[index < 0 ? items.length : index] = vm;
      else if (index >= 0) items.splice(index, 1);
    }
    return { ...list, items };
  });
}
