import { createContext, type ReactNode, useContext, useId } from "react";

export interface FieldProps {
  label: string;
  hint?: ReactNode;
  optional?: boolean;
}

/** Why the form's last submission was refused, and the ID of the control that is to blame. */
export const Refusal = createContext<{ id: string; text: string } | undefined>(undefined);

interface ControlProps {
  id: string;
  required: boolean;
  "aria-describedby"?: string;
  "aria-invalid"?: boolean;
}

/** Connects a label and a hint to a control. A problem with the value replaces the hint. */
export function Field({
  label,
  hint,
  optional,
  problem: ownProblem,
  children,
}: FieldProps & { problem?: string; children: (control: ControlProps) => ReactNode }) {
  const id = useId();
  const refusal = useContext(Refusal);
  const problem = ownProblem ?? (refusal?.id === id ? refusal.text : undefined);
  const hintId = problem || hint ? `${id}-hint` : undefined;
  return (
    <div className="field">
      <div className="spread">
        <label htmlFor={id}>{label}</label>
        {optional && <small>Optional</small>}
      </div>
      {children({
        id,
        required: !optional,
        "aria-describedby": hintId,
        "aria-invalid": problem ? true : undefined,
      })}
      {problem ? (
        <small id={hintId} role="alert" className="problem">
          {problem}
        </small>
      ) : (
        hint && <small id={hintId}>{hint}</small>
      )}
    </div>
  );
}

export function FieldRow({ children }: { children: ReactNode }) {
  return <div className="field-row">{children}</div>;
}
