// The signed-in user's projects and actions.

import type { Action } from "~/api/generated/schema";
import type { Operation } from "./operations";
import { DEFAULT_PROJECT, isUsableIn, type Owned, projectOf, selectedProject } from "./project";
import { useAllowed, useApi, useItems } from "./queries";

export const useAccess = () => useApi("session_access").data;

export const useClusterAction = (action: Action) => !!useAccess()?.cluster.includes(action);

/** The project in which the API creates objects. Undefined if the user must select one first. */
export function useWorkingProject() {
  const ids = useAccess()?.projects.map(({ id }) => id) ?? [];
  if (selectedProject()) return selectedProject();
  if (ids.includes(DEFAULT_PROJECT)) return DEFAULT_PROJECT;
  return ids.length === 1 ? ids[0] : undefined;
}

/** The listed objects that a project can use. The default is the working project. */
export function useUsableItems<O extends Operation>(operation: O, project?: string) {
  const working = useWorkingProject();
  return useItems(operation).filter((item) => isUsableIn(project ?? working, item as Owned));
}

/** The listed objects of the working project, among which a new name must be unique. */
export function useOwnItems<O extends Operation>(operation: O) {
  const working = useWorkingProject();
  return useItems(operation).filter((item) => projectOf(item as Owned) === working);
}

/** Whether lists can hold objects of more than one project. */
export function useSpansProjects() {
  const count = useAccess()?.projects.length ?? 0;
  return !selectedProject() && count > 1;
}

/** All backup targets, or for a project member those that the member can back up to. */
export function useBackupTargets(): { id: string; name: string }[] {
  const [all, usable] = [useItems("backup_target_list"), useAccess()?.backup_targets];
  return useAllowed()("backup_target_list") ? all : (usable ?? []);
}
