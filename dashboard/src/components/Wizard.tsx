import { CheckIcon } from "lucide-react";
import type { ReactNode } from "react";
import { Button } from "~/ui/Button";
import { Card } from "~/ui/Card";
import { useInputGuard } from "~/ui/input-guard";
import type { Binding } from "~/ui/use-form";
import { Form } from "./Form";

interface WizardProps {
  titles: readonly string[];
  /** The index of the current step. */
  position: Binding<number>;
  /** The label of the last step's button. */
  submit: string;
  whyNot?: string;
  /** Uses the whole page, for steps with a table. */
  wide?: boolean;
  onFinish: () => unknown;
  /** The fields of the current step. */
  children: ReactNode;
}

/** A form in several steps. The user can go back to any step, but forward only one at a time. */
export function Wizard({
  titles,
  position: { value: position, onChange: setPosition },
  submit,
  whyNot,
  wide,
  onFinish,
  children,
}: WizardProps) {
  const title = titles[position] ?? "";
  const last = position === titles.length - 1;
  const { onChange } = useInputGuard();
  return (
    <div className="wizard" data-wide={wide} onChange={onChange}>
      <ol className="steps" aria-label="Steps">
        {titles.map((step, index) => (
          <li key={step} aria-current={index === position ? "step" : undefined}>
            <button type="button" disabled={index > position} onClick={() => setPosition(index)}>
              <span className="step-number">
                {index < position ? <CheckIcon data-tone="success" /> : index + 1}
              </span>
              {step}
            </button>
          </li>
        ))}
      </ol>
      <div key={title} ref={focusFirstField}>
        <Card title={title}>
          <Form
            submit={last ? submit : "Next"}
            whyNot={whyNot}
            onSubmit={() => (last ? onFinish() : setPosition(position + 1))}
            secondary={
              position > 0 && <Button onClick={() => setPosition(position - 1)}>Back</Button>
            }
          >
            {children}
          </Form>
        </Card>
      </div>
    </div>
  );
}

function focusFirstField(step: HTMLElement | null) {
  step?.querySelector<HTMLElement>("input:enabled:not([type=radio]), input:checked")?.focus();
}
