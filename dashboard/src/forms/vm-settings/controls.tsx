// Form controls that take their label, bounds and availability from the API's description of a
// setting, and that say how and when an edited value changes.

import type { ComponentProps, ComponentType, ReactNode } from "react";
import { useDescribe, useWhyUnavailable } from "~/api/settings";
import { MIB } from "~/format/units";
import { Checkbox, listChoices, SelectField } from "~/ui/choice-fields";
import { OptionalNumberField } from "~/ui/number-fields";
import { TextField } from "~/ui/text-fields";
import type { Binding, FormState } from "~/ui/use-form";
import { isSame } from "./draft";
import { settingName } from "./request";

/** Undefined while the API has not answered yet. */
export type Timing = "now" | "at the next start" | "needs a restart" | undefined;

export interface SettingBinding<T> extends Binding<T> {
  /** The setting's name in the API, such as `disks.bus`. */
  setting: string;
  /** Absent while a VM or device is being created. */
  history?: { current: T; stored: T; timing: Timing };
}

export type Bind<Values> = <Key extends keyof Values & string>(
  key: Key,
) => SettingBinding<Values[Key]>;

/** Binds the controls to a form that creates a VM. */
export function bindNew<Values>(form: FormState<Values>): Bind<Values> {
  return (key) => ({ ...form.bind(key), setting: settingName(key) });
}

type Props<T> = SettingBinding<T> & { label?: string; hint?: ReactNode };

/** Displayed units by the API's units, with the stored units per displayed unit. */
const UNITS: Record<string, [string, number]> = {
  MiB: ["GiB", 1024],
  percent: ["%", 1],
  "bytes/s": ["MiB/s", MIB],
};
const SHOWN_LENGTH_MAX = 40;

export function ChangeNote({ timing, children }: { timing: Timing; children: ReactNode }) {
  return (
    <span className="change" data-tone={timing && timing !== "now" ? "warning" : "info"}>
      {children}
      {timing && `, ${timing}`}
    </span>
  );
}

/** The label, and a hint that starts with the change. */
export function useSetting<T>(props: Props<T>, format: (value: T) => string) {
  const { setting, value, onChange, history } = props;
  const description = useDescribe()(setting);
  const whyNot = useWhyUnavailable(setting);
  const show = (value: T) => {
    const text = format(value) || "None";
    return text.length > SHOWN_LENGTH_MAX ? `${text.slice(0, SHOWN_LENGTH_MAX)}…` : text;
  };
  let note: ReactNode;
  if (history && !isSame(value, history.current))
    note = (
      <ChangeNote timing={isSame(value, history.stored) ? "at the next start" : history.timing}>
        {show(history.current)} → {show(value)}
      </ChangeNote>
    );
  else if (history && !isSame(value, history.stored))
    note = <ChangeNote timing="now">Discards the change to {show(history.stored)}</ChangeNote>;
  const hint = whyNot ?? props.hint;
  return {
    name: setting,
    value,
    onChange,
    label: props.label ?? description?.label ?? "",
    disabled: !!whyNot,
    hint: (note || hint) && (
      <>
        {note}
        {hint}
      </>
    ),
  };
}

export function CheckSetting(props: Props<boolean>) {
  return <Checkbox {...useSetting(props, (on) => (on ? "On" : "Off"))} />;
}

export function SelectSetting<T extends string>({
  choices,
  none,
  ...props
}: Props<T> & Pick<ComponentProps<typeof SelectField<T>>, "choices" | "none">) {
  const list = listChoices(choices);
  // The VM can use an object that the user may not list.
  const kept = props.history?.stored;
  const unlisted = kept && !list.some((it) => it.value === kept) ? [kept] : [];
  const all = [...unlisted.map((value) => ({ value, label: "Not visible to you" })), ...list];
  const labelOf = (value: T) => all.find((it) => it.value === value)?.label ?? none ?? "";
  const field = useSetting(props, labelOf);
  return <SelectField<T> choices={all} none={none} {...field} />;
}

type NumberProps<T> = Props<T> & {
  /** What an empty field means. Without it, a value is required. */
  none?: string;
  unit?: string;
  min?: number;
  max?: number;
};

export function NumberSetting<T extends number | null>({ none, ...props }: NumberProps<T>) {
  const description = useDescribe()(props.setting);
  const [unit, scale] = UNITS[props.unit ?? description?.unit ?? ""] ?? ["", 1];
  const { label, onChange, ...field } = useSetting(props, (value) =>
    value === null ? (none ?? "Default") : `${Number((value / scale).toFixed(3))} ${unit}`.trim(),
  );
  return (
    <OptionalNumberField
      {...field}
      label={unit ? `${label} (${unit})` : label}
      optional={!!none}
      placeholder={none}
      scale={scale}
      min={props.min ?? description?.minimum ?? undefined}
      max={props.max ?? description?.maximum ?? undefined}
      onChange={(value) => (none || value !== null) && onChange(value as T)}
    />
  );
}

type TextControl = ComponentType<Binding<string> & { label: string; optional?: boolean }>;

export function TextSetting({
  as: Control = TextField,
  optional = true,
  ...props
}: Props<string> & { as?: TextControl; optional?: boolean }) {
  return <Control optional={optional} {...useSetting(props, String)} />;
}
