import { type ReactNode, useId } from "react";
import { Field, type FieldProps } from "./Field";
import type { Binding } from "./use-form";

export interface Choice<T extends string = string> {
  value: T;
  label: string;
  detail?: ReactNode;
  disabled?: boolean;
}

/** Choices, or labels by value. */
type Choices<T extends string> = Choice<T>[] | Partial<Record<T, string>>;

export function listChoices<T extends string>(choices: Choices<T>) {
  return Array.isArray(choices)
    ? choices
    : (Object.entries(choices).map(([value, label]) => ({ value, label })) as Choice<T>[]);
}

export function namedChoices(objects: { id: string; name: string }[]): Choice[] {
  return objects.map(({ id, name }) => ({ value: id, label: name }));
}

/** Stands for the name of an object that the API does not list. */
export const unlistedLabel = (id: string) => `Deleted or hidden (${id.slice(-8)})`;

interface ChoiceProps<T extends string> extends Binding<T> {
  choices: Choices<NoInfer<T>>;
}

interface SelectProps<T extends string> extends ChoiceProps<T> {
  /** The label of the empty value. Without this label, a choice is required. */
  none?: string;
  disabled?: boolean;
  "aria-label"?: string;
}

export function Select<T extends string>({
  choices,
  none,
  value,
  onChange,
  ...control
}: SelectProps<T>) {
  const list = listChoices(choices);
  return (
    <select
      {...control}
      required={!none}
      value={value}
      onChange={(event) => onChange(event.target.value as T)}
    >
      {(none || !list.some((choice) => choice.value === value)) && (
        <option value="">{none ?? (list.length > 0 ? "Select…" : "None available")}</option>
      )}
      {list.map((choice) => (
        <option key={choice.value} value={choice.value} disabled={choice.disabled}>
          {choice.label}
        </option>
      ))}
    </select>
  );
}

export function SelectField<T extends string>({
  label,
  hint,
  ...select
}: FieldProps & SelectProps<T>) {
  return (
    <Field label={label} hint={hint}>
      {(control) => <Select {...control} {...select} />}
    </Field>
  );
}

export function RadioCards<T extends string>({
  label,
  choices,
  value,
  onChange,
  columns,
}: ChoiceProps<T> & { label: string; columns?: boolean }) {
  const name = useId();
  return (
    <fieldset className="radio-cards" data-columns={columns}>
      <legend>{label}</legend>
      {listChoices(choices).map((choice) => (
        <label key={choice.value} className="check">
          <input
            type="radio"
            name={name}
            required
            checked={choice.value === value}
            disabled={choice.disabled}
            onChange={() => onChange(choice.value)}
          />
          <span>
            {choice.label}
            {choice.detail && <small>{choice.detail}</small>}
          </span>
        </label>
      ))}
    </fieldset>
  );
}

export function Segmented<T extends string>({
  label,
  choices,
  value,
  onChange,
}: ChoiceProps<T> & { label: string }) {
  return (
    <div className="segmented" role="group" aria-label={label}>
      {listChoices(choices).map((choice) => (
        <button
          key={choice.value}
          type="button"
          aria-pressed={choice.value === value}
          onClick={() => onChange(choice.value)}
        >
          {choice.label}
        </button>
      ))}
    </div>
  );
}

export function Checkbox({
  label,
  hint,
  value,
  onChange,
  disabled,
}: FieldProps & Binding<boolean> & { disabled?: boolean }) {
  return (
    <label className="check">
      <input
        type="checkbox"
        checked={value}
        disabled={disabled}
        onChange={(event) => onChange(event.target.checked)}
      />
      <span>
        {label}
        {hint && <small>{hint}</small>}
      </span>
    </label>
  );
}

export function CheckboxGroup({
  label,
  choices,
  value,
  onChange,
  inline,
}: { label: string; choices: Choice[]; inline?: boolean } & Binding<string[]>) {
  return (
    <fieldset data-inline={inline}>
      <legend>{label}</legend>
      {choices.length === 0 && <small>None available</small>}
      {choices.map((choice) => (
        <Checkbox
          key={choice.value}
          label={choice.label}
          hint={choice.detail}
          disabled={choice.disabled}
          value={value.includes(choice.value)}
          onChange={(checked) =>
            onChange(
              checked ? [...value, choice.value] : value.filter((other) => other !== choice.value),
            )
          }
        />
      ))}
    </fieldset>
  );
}
