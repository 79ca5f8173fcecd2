import { useState } from "react";

export interface Binding<T> {
  value: T;
  onChange: (value: T) => void;
  /** The value's key. A field shows the API's errors about a request field with this key. */
  name?: string;
}

export interface FormState<Values> {
  values: Values;
  set: (changes: Partial<Values>) => void;
  /** The props that connect a field to one value. */
  bind: <Key extends keyof Values>(key: Key) => Binding<Values[Key]>;
  /** Only the edited values, so that an update keeps other users' changes to the rest. */
  changes: Partial<Values>;
}

/** Form state. Each value follows `defaults`, which may load later, until the user edits it. */
export function useForm<Values extends object>(
  defaults: Values | ((changes: Partial<Values>) => Values),
): FormState<Values> {
  const [changes, setChanges] = useState<Partial<Values>>({});
  const values = { ...(typeof defaults === "function" ? defaults(changes) : defaults), ...changes };
  return {
    values,
    changes,
    set: (next) => setChanges((previous) => ({ ...previous, ...next })),
    bind: (key) => ({
      name: String(key),
      value: values[key],
      onChange: (value) => setChanges((previous) => ({ ...previous, [key]: value })),
    }),
  };
}

/** Adapts an optional API value to a field in which an empty string means none. */
export function orEmpty<T extends string>({
  name,
  value,
  onChange,
}: Binding<T | null | undefined>): Binding<T | ""> {
  return { name, value: value ?? "", onChange: (next) => onChange(next || undefined) };
}
