// Reads for site recovery. Rules and plans span projects, so these ignore the selected project.

import { useQuery } from "@tanstack/react-query";
import type { RecoveryPlan, Replica, Site } from "~/api/generated/schema";
import { type Choice, unlistedLabel } from "~/ui/choice-fields";
import { apiIn } from "./client";
import { ALL_PROJECTS, DEFAULT_PROJECT, type Owned, projectOf } from "./project";
import { useNames } from "./queries";

/** Sites, replicas and recovery plans change without events. */
export const SITE_POLLED = { refetchInterval: 3000, staleTime: 0 };

export const isUnreachable = (site?: Site) => site?.condition?.code === "unavailable";

/** Whether a plan reports that it could not recover this standby now. */
export const cannotRecover = ({ vm, name }: Replica, plan?: RecoveryPlan) =>
  !!plan?.selected_vms.includes(vm) && !!plan.causes?.some(({ vms }) => vms.includes(name));

type Named = Owned & { id: string; name: string };

const LISTS = {
  vm_list: () => apiIn(undefined, "vm_list", { brief: 1 }),
  network_list: () => apiIn(undefined, "network_list"),
};

/** The VMs or networks of all projects. Empty until loaded. */
export function useClusterChoices(operation: keyof typeof LISTS) {
  const query = useQuery<{ items: Named[] }>({
    queryKey: [operation, ALL_PROJECTS],
    queryFn: LISTS[operation],
    staleTime: 0,
  });
  return useChoices(query.data?.items ?? []);
}

/** The VMs that are replicated to or from a site, or any site. Empty until loaded. */
export function useReplicas(site?: string) {
  const query = useQuery({
    queryKey: ["replica_list", ALL_PROJECTS],
    queryFn: () => apiIn(undefined, "replica_list"),
    ...SITE_POLLED,
  });
  const replicas = query.data?.items.filter((replica) => !site || replica.site === site) ?? [];
  return replicas.map((replica) => ({ ...replica, id: replica.vm }));
}

/** Labels include the project, because a name is unique only within its project. */
export function useChoices(objects: Named[]): Choice[] {
  const projects = useNames("project_list");
  return objects.map((object) => {
    const project = projectOf(object) !== DEFAULT_PROJECT && projects.get(projectOf(object));
    return { value: object.id, label: project ? `${object.name} (${project})` : object.name };
  });
}

export const labelOf = (choices: Choice[], id: string) =>
  choices.find(({ value }) => value === id)?.label ?? unlistedLabel(id);
