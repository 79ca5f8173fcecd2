import { SearchIcon } from "lucide-react";
import { type ComponentProps, useState } from "react";
import { Field, type FieldProps } from "./Field";
import type { Binding } from "./use-form";

type TextProps<Tag extends "input" | "textarea"> = FieldProps &
  Binding<string> &
  Omit<ComponentProps<Tag>, "value" | "onChange">;

/** Says what is wrong with a text. Until it is `finished`, more typing may still repair it. */
type Check = (text: string, finished: boolean) => string | undefined;

export function TextField({
  label,
  hint,
  optional,
  check,
  onChange,
  ...input
}: TextProps<"input"> & { check?: Check }) {
  const [finished, setFinished] = useState(false);
  const problem = check?.(input.value, true);
  const checking: ComponentProps<"input"> | undefined = check && {
    ref: (element) => element?.setCustomValidity(problem ?? ""),
    // A message that appeared during a click would move the button away from the pointer.
    onBlur: ({ relatedTarget }) => relatedTarget instanceof HTMLButtonElement || setFinished(true),
    onInvalid(event) {
      if (!problem) return;
      event.preventDefault();
      event.currentTarget.focus();
      setFinished(true);
    },
  };
  return (
    <Field {...{ label, hint, optional }} problem={check?.(input.value, finished)}>
      {(control) => (
        <input
          autoComplete="off"
          spellCheck={false}
          {...control}
          {...checking}
          {...input}
          onChange={(event) => {
            setFinished(false);
            onChange(event.target.value);
          }}
        />
      )}
    </Field>
  );
}

export function TextArea({ label, hint, optional, onChange, ...input }: TextProps<"textarea">) {
  return (
    <Field {...{ label, hint, optional }}>
      {(control) => (
        <textarea
          rows={4}
          spellCheck={false}
          {...control}
          {...input}
          onChange={(event) => onChange(event.target.value)}
        />
      )}
    </Field>
  );
}

/** A new secret, entered twice because a typing mistake would lock the user out. */
export function NewPasswordField({ label, ...binding }: { label: string } & Binding<string>) {
  const [repeated, setRepeated] = useState("");
  const mismatch = repeated === binding.value ? "" : "The two entries do not match.";
  return (
    <>
      <TextField
        label={label}
        type="password"
        autoComplete="new-password"
        minLength={10}
        hint="At least 10 characters."
        {...binding}
      />
      <TextField
        label={`Confirm ${label.toLowerCase()}`}
        type="password"
        autoComplete="new-password"
        value={repeated}
        onChange={setRepeated}
        ref={(input) => input?.setCustomValidity(mismatch)}
      />
    </>
  );
}

export function SearchBox({ label, value, onChange }: { label: string } & Binding<string>) {
  return (
    <div className="search">
      <SearchIcon />
      <input
        type="search"
        aria-label={label}
        placeholder={`${label}…`}
        value={value}
        onChange={(event) => onChange(event.target.value)}
      />
    </div>
  );
}

interface ListFieldProps extends FieldProps {
  placeholder?: string;
  value?: string[];
  onChange: (value: string[]) => void;
}

/** A list of words, such as addresses, that the user separates with commas. */
export function ListField({ value = [], onChange, ...field }: ListFieldProps) {
  const [draft, setDraft] = useState<string>();
  return (
    <TextField
      {...field}
      value={draft ?? value.join(", ")}
      onBlur={() => setDraft(undefined)}
      onChange={(text) => {
        setDraft(text);
        onChange(text.split(/[\s,]+/).filter(Boolean));
      }}
    />
  );
}
