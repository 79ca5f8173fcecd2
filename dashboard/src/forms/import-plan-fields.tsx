// The fields that the import wizard and a plan's settings share.

import type { ImportMappings, ImportMode, ImportSourceVm } from "~/api/generated/schema";
import { useItems } from "~/api/queries";
import { chosenPool, PoolField } from "~/components/PoolField";
import { HostField } from "~/components/object-fields";
import { type MappingSource, sourceNetworks } from "~/format/imports";
import { shortList } from "~/format/text";
import { FieldRow } from "~/ui/Field";
import { Checkbox, namedChoices, SelectField } from "~/ui/choice-fields";
import { NumberField, OptionalNumberField } from "~/ui/number-fields";
import { type Binding, orEmpty } from "~/ui/use-form";

const distinct = (names: string[]) => [...new Set(names)].sort();
const byName = (name: string): MappingSource => ({ key: name, name });

/** The names that the VMs use on their source. */
export const sourceNames = (vms: ImportSourceVm[]) => ({
  datastores: distinct(vms.flatMap(({ disks }) => disks.map(({ datastore }) => datastore))),
  folders: distinct(vms.map(({ folder }) => folder)),
});

export function MappingFields({
  vms,
  value,
  onChange,
}: Binding<ImportMappings> & { vms: ImportSourceVm[] }) {
  const used = sourceNames(vms);
  const networks = useItems("network_list");
  const pools = useItems("pool_list");
  const projects = useItems("project_list");
  const bind = <Key extends keyof ImportMappings>(key: Key): Binding<ImportMappings[Key]> => ({
    value: value[key],
    onChange: (next) => onChange({ ...value, [key]: next }),
  });
  return (
    <>
      <MapFields
        noun="Network"
        sources={sourceNetworks(vms, value.networks)}
        targets={networks}
        none={value.network ? "The plan’s default" : "None (blocks its VMs)"}
        {...bind("networks")}
      />
      <PoolField
        label="Default pool"
        value={pools.find(({ name }) => name === value.pool)?.id ?? value.pool ?? ""}
        onChange={(pool) =>
          onChange({ ...value, pool: undefined, local: undefined, ...chosenPool(pool) })
        }
      />
      <MapFields
        noun="Pool"
        sources={used.datastores.map(byName)}
        targets={pools}
        none="The default pool"
        {...bind("datastores")}
      />
      {projects.length > 1 && (
        <MapFields
          noun="Project"
          sources={used.folders.map(byName)}
          targets={projects}
          none="As for the parent folder, or the plan’s default"
          {...bind("folders")}
        />
      )}
      <HostField {...orEmpty(bind("host"))} />
    </>
  );
}

interface MapFieldsProps extends Binding<Record<string, string> | undefined> {
  noun: string;
  sources: MappingSource[];
  targets: { id: string; name: string }[];
  none: string;
}

function MapFields({ noun, sources, targets, none, value = {}, onChange }: MapFieldsProps) {
  // The source chooses the keys, which may be `constructor` or `__proto__`.
  const entries = Object.entries(value);
  const mapped = new Map(entries);
  return sources.map(({ key: source, name, users = [] }) => (
    <SelectField
      key={source}
      label={`${noun} for “${name}”${source === name ? "" : ` (${source})`}`}
      hint={source !== name && `Used by ${shortList(users, 3)}.`}
      none={none}
      choices={namedChoices(targets)}
      value={targets.find((it) => it.name === mapped.get(source))?.id ?? mapped.get(source) ?? ""}
      onChange={(target) => {
        const others = entries.filter(([key]) => key !== source);
        onChange(Object.fromEntries(target ? [...others, [source, target]] : others));
      }}
    />
  ));
}

export interface Cutover {
  shut_down_sources: boolean;
  force_power_off: boolean;
  concurrency: number;
  bandwidth_mib_per_second?: number | null;
  sync_interval_seconds?: number | null;
  require_snapshot?: boolean;
}

export function CutoverFields({
  mode,
  values,
  set,
}: {
  mode: ImportMode;
  values: Cutover;
  set: (changes: Partial<Cutover>) => void;
}) {
  return (
    <>
      <Checkbox
        label="Shut down source VMs at cutover"
        hint="Needs VMware Tools. Otherwise shut each source down yourself before its cutover."
        value={values.shut_down_sources}
        onChange={(shut_down_sources) => set({ shut_down_sources, force_power_off: false })}
      />
      <Checkbox
        label="Power off a source VM that does not shut down"
        hint="Its guest loses unsaved data."
        disabled={!values.shut_down_sources}
        value={values.force_power_off}
        onChange={(force_power_off) => set({ force_power_off })}
      />
      {mode !== "warm" && (
        <Checkbox
          label="Require a snapshot of each source"
          hint="A guest runs on an incomplete copy only once its source has one. Without a snapshot, powering the source on during the copy loses the guest’s writes."
          value={values.require_snapshot ?? false}
          onChange={(require_snapshot) => set({ require_snapshot })}
        />
      )}
      {mode === "warm" && (
        <NumberField
          label="Sync interval (minutes)"
          hint="The pause between passes while a VM waits for its cutover."
          scale={60}
          max={24 * 3600}
          value={values.sync_interval_seconds ?? 3600}
          onChange={(sync_interval_seconds) => set({ sync_interval_seconds })}
        />
      )}
      <FieldRow>
        <NumberField
          label="VMs at once"
          max={32}
          value={values.concurrency}
          onChange={(concurrency) => set({ concurrency })}
        />
        <OptionalNumberField
          label="Bandwidth (MiB/s)"
          placeholder="Unlimited"
          hint="For all background copies of the plan."
          value={values.bandwidth_mib_per_second}
          onChange={(bandwidth_mib_per_second) => set({ bandwidth_mib_per_second })}
        />
      </FieldRow>
    </>
  );
}
