import type { ReactNode } from "react";
import { describeError } from "~/api/errors";
import type { Condition } from "~/api/generated/schema";
import { sentence, withQuotes } from "~/format/text";
import { Notice } from "~/ui/Notice";
import { type Problem, RemedyButton } from "./RemedyButton";

export function ErrorNotice({ error, action }: { error: unknown; action?: ReactNode }) {
  if (!error) return null;
  const { message, hint, remedy, task } = describeError(error);
  action ??= <RemedyButton remedy={remedy} object={task?.object} message={message} />;
  return (
    <Notice tone={task?.cancelled ? "neutral" : "danger"} title={message} action={action}>
      {hint}
    </Notice>
  );
}

type ConditionProps = Problem & { condition?: Condition | null; name?: string };

export function ConditionNotice({ condition, name, ...problem }: ConditionProps) {
  if (!condition) return null;
  const cause = sentence(condition.cause);
  const action = <RemedyButton {...problem} message={cause} />;
  return (
    <Notice tone="warning" title={name ? `${name}: ${cause}` : cause} action={action}>
      {sentence(problem.remedy?.text ?? condition.next)}
    </Notice>
  );
}

export function WarningList({ title, items }: { title: string; items: string[] }) {
  if (items.length === 0) return null;
  return (
    <Notice tone="warning" title={title}>
      <ul className="bullets">
        {items.map((item, index) => (
          <li key={index}>{withQuotes(item)}</li>
        ))}
      </ul>
    </Notice>
  );
}
