import { useMutation } from "@tanstack/react-query";
import { type ReactNode, useRef, useState } from "react";
import { PartlySaved } from "~/api/steps";
import { Button } from "~/ui/Button";
import { Refusal } from "~/ui/Field";
import { placeError } from "./field-errors";
import { ErrorNotice } from "./notices";

/** A second way to submit a form. */
export interface Alternative {
  label: string;
  whyNot?: string;
  onSubmit: () => unknown;
}

interface FormProps {
  className?: string;
  submit: string;
  danger?: boolean;
  whyNot?: string;
  /** Buttons beside the submit button. */
  secondary?: ReactNode;
  alternative?: Alternative;
  onSubmit: () => unknown;
  children?: ReactNode;
}

/** A form that is busy while submitting, and keeps its input if the request fails. */
export function Form({
  className,
  submit,
  danger,
  whyNot,
  secondary,
  alternative,
  onSubmit,
  children,
}: FormProps) {
  const form = useRef<HTMLFormElement>(null);
  const [refusal, setRefusal] = useState<{ id: string; text: string }>();
  const { mutate, isPending, error, reset } = useMutation({
    mutationFn: async (send: () => unknown) => send(),
    onMutate: () => setRefusal(undefined),
    onError(error) {
      const controls = form.current?.querySelectorAll<HTMLInputElement>(".field > [id]:enabled");
      const placed = placeError(error instanceof PartlySaved ? error.cause : error, [
        ...(controls ?? []),
      ]);
      if (!placed) return;
      setRefusal({ id: placed.control.id, text: placed.text });
      placed.control.closest("details")?.setAttribute("open", "");
      placed.control.focus();
    },
  });
  return (
    <form
      ref={form}
      className={className}
      onChange={({ target }) => {
        if ((target as Element).id !== refusal?.id) return;
        setRefusal(undefined);
        if (!(error instanceof PartlySaved)) reset();
      }}
      onSubmit={(event) => {
        event.preventDefault();
        if (!isPending && !whyNot) mutate(onSubmit);
      }}
    >
      <div className="form-body">
        <Refusal value={refusal}>{children}</Refusal>
      </div>
      <ErrorNotice error={refusal && !(error instanceof PartlySaved) ? null : error} />
      <div className="form-footer">
        {secondary}
        {alternative && (
          // As a submit button, it would be the one that the Enter key presses.
          <Button
            disabled={isPending}
            whyNot={alternative.whyNot}
            onClick={({ currentTarget }) =>
              currentTarget.form?.reportValidity() && mutate(alternative.onSubmit)
            }
          >
            {alternative.label}
          </Button>
        )}
        <Button
          type="submit"
          variant={danger ? "danger" : "primary"}
          busy={isPending}
          whyNot={whyNot}
        >
          {submit}
        </Button>
      </div>
    </form>
  );
}
