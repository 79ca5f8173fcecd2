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
  value,
  onChange,
}: { choices: Choice[] } & Binding<VmSelection>) {
  return (
    <>
      <Checkbox
        label="All eligible VMs"
        hint={listLabels(choices)}
        value={!value}
        onChange={(all) => onChange(all ? undefined : [])}
      />
      {value && <SearchableChecks label="VMs" {...{ choices, value, onChange }} />}
    </>
  );
}
