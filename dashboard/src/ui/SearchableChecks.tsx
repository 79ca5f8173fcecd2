import { useState } from "react";
import { CheckboxGroup, type Choice, unlistedLabel } from "./choice-fields";
import { SearchBox } from "./text-fields";
import type { Binding } from "./use-form";

const SHOWN_MAX = 8;

/** Checkboxes for a list of any length. Shows the chosen items and the first matches of a search. */
export function SearchableChecks({
  label,
  choices,
  ...binding
}: { label: string; choices: Choice[] } & Binding<string[]>) {
  const [search, setSearch] = useState("");
  // The API refuses a deleted object, so the user must be able to clear it.
  const listed = new Set(choices.map(({ value }) => value));
  const unlisted = binding.value.filter((id) => !listed.has(id));
  const matches = choices.filter(({ label }) => label.toLowerCase().includes(search.toLowerCase()));
  const shown = new Set([...binding.value, ...matches.slice(0, SHOWN_MAX).map((it) => it.value)]);
  return (
    <>
      <CheckboxGroup
        label={label}
        choices={[
          ...choices.filter(({ value }) => shown.has(value)),
          ...unlisted.map((value) => ({ value, label: unlistedLabel(value) })),
        ]}
        {...binding}
      />
      {choices.length > SHOWN_MAX && (
        <SearchBox label={`Search all ${choices.length}`} value={search} onChange={setSearch} />
      )}
    </>
  );
}
