import { FormDialog, type FormDialogProps } from "~/components/FormDialog";
import { Checkbox } from "~/ui/choice-fields";
import { NumberField } from "~/ui/number-fields";
import { useForm } from "~/ui/use-form";

interface PowerDialogProps extends Omit<FormDialogProps, "onSubmit"> {
  verb: "stop" | "reboot";
  /** Receives the API's `timeout`: seconds until the power-off, if the user forces one. */
  onConfirm: (timeout?: number) => unknown;
}

/** Confirms a shutdown or reboot. Power is cut only if the user asks for that. */
export function PowerDialog({ verb, onConfirm, children, ...dialog }: PowerDialogProps) {
  const { values, bind } = useForm({ force: false, minutes: 5 });
  return (
    <FormDialog
      submit={verb === "stop" ? "Shut down" : "Reboot"}
      onSubmit={() => onConfirm(values.force ? values.minutes * 60 : undefined)}
      {...dialog}
    >
      {children}
      <Checkbox
        label={`Force ${verb === "stop" ? "a power-off" : "a reset"} after a timeout`}
        hint={
          values.force
            ? "Unsaved data is lost, and an update in progress can damage the guest."
            : "Otherwise a guest that does not shut down keeps running, and the task fails."
        }
        {...bind("force")}
      />
      {values.force && <NumberField label="Timeout (minutes)" max={1440} {...bind("minutes")} />}
    </FormDialog>
  );
}
