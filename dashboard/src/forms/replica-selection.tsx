import { shortList } from "~/format/text";
import { SearchableChecks } from "~/ui/SearchableChecks";
import { Checkbox, type Choice } from "~/ui/choice-fields";
import type { Binding } from "~/ui/use-form";

/** VM IDs, or undefined for all VMs. */
export type VmSelection = string[] | undefined;

export const listLabels = (choices: Choice[]) =>
  shortList(
    choices.map(({ label }) => label),
    10,
  );

/** The API reads an empty list as all VMs, so a form must not send one by accident. */
export const whyNotSelected = (vms: VmSelection) =>
  vms?.length === 0 ? "Select at least one VM." : undefined;

export function ReplicaSelectionField({
  choices,
  all,
  value,
  onChange,
}: {
  choices: Choice[];
  /** The VMs that "all" means, if not every choice. */
  all?: string[];
} & Binding<VmSelection>) {
  return (
    <>
      <Checkbox
        label="All eligible VMs"
        hint={listLabels(choices.filter((it) => all?.includes(it.value) ?? true))}
        value={!value}
        onChange={(isAll) => onChange(isAll ? undefined : [])}
      />
      {value && <SearchableChecks label="VMs" {...{ choices, value, onChange }} />}
    </>
  );
}
