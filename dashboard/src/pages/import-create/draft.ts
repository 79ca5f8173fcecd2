// The import wizard's answers, and the request that they make.

import type {
  ImportMappings,
  ImportMode,
  ImportPlanCreate,
  ImportSourceVm,
} from "~/api/generated/schema";
import { selectedProject } from "~/api/project";
import { useItems } from "~/api/queries";
import { useProposedPool } from "~/api/storage";
import { chosenPool } from "~/components/PoolField";
import { sourceNetworks } from "~/format/imports";
import { type Cutover, sourceNames } from "~/forms/import-plan-fields";
import { useForm } from "~/ui/use-form";

export interface Draft extends Cutover {
  name: string;
  source: string;
  /** IDs on the source. */
  vms: string[];
  mappings: ImportMappings;
  mode: ImportMode;
  start_after_copy: boolean;
  skip_blocked: boolean;
  anti_spoofing?: boolean;
  new_identity: boolean;
  time_zone: string;
  vmware_tools: boolean;
}

export function useDraft() {
  const sources = useItems("import_source_list");
  return useForm<Draft>({
    name: "",
    source: (sources.length === 1 && sources[0]?.id) || "",
    vms: [],
    mappings: { project: selectedProject(), ...chosenPool(useProposedPool()) },
    mode: "copy",
    start_after_copy: false,
    skip_blocked: false,
    new_identity: false,
    time_zone: "",
    vmware_tools: true,
    shut_down_sources: false,
    force_power_off: false,
    require_snapshot: true,
    concurrency: 2,
  });
}

/** Drops the mappings that the VMs do not use, and proposes the networks with the same name. */
export function mappingsFor(
  vms: ImportSourceVm[],
  mappings: ImportMappings,
  networks: { id: string; name: string }[],
): ImportMappings {
  const used = sourceNames(vms);
  const only = (keys: string[], map: Record<string, string> = {}) =>
    Object.fromEntries(Object.entries(map).filter(([key]) => keys.includes(key)));
  const networkKeys = sourceNetworks(vms).map(({ key }) => key);
  const proposed = networkKeys.flatMap((source) => {
    const [match, other] = networks.filter(({ name }) => name === source);
    return match && !other ? [[source, match.id] as const] : [];
  });
  const ids = vms.map(({ id }) => id);
  return {
    ...mappings,
    networks: { ...Object.fromEntries(proposed), ...only(networkKeys, mappings.networks) },
    datastores: only(used.datastores, mappings.datastores),
    folders: only(used.folders, mappings.folders),
    names: only(ids, mappings.names),
  };
}

export function planRequest({ vms, vmware_tools, ...draft }: Draft): ImportPlanCreate {
  return {
    ...draft,
    selection: { vms },
    no_vmware_tools: !vmware_tools,
    time_zone: draft.time_zone || undefined,
    start_after_copy: draft.mode === "copy" && draft.start_after_copy,
    sync_interval_seconds: draft.mode === "warm" ? draft.sync_interval_seconds : undefined,
    require_snapshot: draft.mode === "warm" ? undefined : draft.require_snapshot,
  };
}
