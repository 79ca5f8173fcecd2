import { useState } from "react";
import { Field, type FieldProps } from "./Field";
import type { Binding } from "./use-form";

interface NumberProps extends FieldProps {
  min?: number;
  max?: number;
  placeholder?: string;
  disabled?: boolean;
  /** Stored units per displayed unit, such as 1024 for MiB that are shown as GiB. */
  scale?: number;
}

export function OptionalNumberField({
  value,
  onChange,
  name,
  scale = 1,
  min = 1,
  max,
  placeholder,
  disabled,
  ...field
}: NumberProps & {
  name?: string;
  value?: number | null;
  onChange: (value: number | null) => void;
}) {
  // Keeps unfinished input such as "0." from being rounded while the user types.
  const [draft, setDraft] = useState<string>();
  return (
    <Field optional {...field}>
      {(control) => (
        <input
          {...control}
          name={name}
          data-scale={scale}
          type="number"
          step={scale === 1 ? 1 : "any"}
          min={min / scale}
          max={max && max / scale}
          placeholder={placeholder}
          disabled={disabled}
          value={draft ?? (value == null ? "" : value / scale)}
          // A refused entry stays as typed, or 2.5 would silently become 3.
          onBlur={({ target }) => draft && target.validity.valid && setDraft(undefined)}
          onChange={({ target }) => {
            setDraft(target.value);
            onChange(target.value === "" ? null : Math.round(target.valueAsNumber * scale));
          }}
        />
      )}
    </Field>
  );
}

export function NumberField({ onChange, ...props }: NumberProps & Binding<number>) {
  return (
    <OptionalNumberField
      {...props}
      optional={false}
      onChange={(value) => value !== null && onChange(value)}
    />
  );
}

/** A size that is stored in MiB and entered in GiB. */
export function SizeField({ label, ...props }: NumberProps & Binding<number>) {
  return <NumberField label={`${label} (GiB)`} scale={1024} {...props} />;
}
