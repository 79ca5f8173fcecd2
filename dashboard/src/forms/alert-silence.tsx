import { api } from "~/api/client";
import { ALERT_KINDS } from "~/api/generated/alerts";
import type { Alert } from "~/api/generated/schema";
import { useItems } from "~/api/queries";
import { useClusterChoices } from "~/api/sites";
import { FormDialog } from "~/components/FormDialog";
import { humanize, sentence } from "~/format/text";
import { Checkbox, namedChoices, SelectField } from "~/ui/choice-fields";
import { NumberField } from "~/ui/number-fields";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

const KINDS = ALERT_KINDS.map((value) => ({ value, label: humanize(value) }));

export function AcknowledgeForm({ alert }: { alert: Alert }) {
  const { values, bind } = useForm({ alert: alert.id, comment: "" });
  return (
    <FormDialog
      title="Acknowledge alert"
      description="The alert stays listed, and is not sent again unless its severity changes."
      submit="Acknowledge"
      onSubmit={() => api("alert_acknowledge", { body: values })}
    >
      <p>{sentence(alert.message)}</p>
      <TextField label="Comment" optional {...bind("comment")} />
    </FormDialog>
  );
}

/** Without `alert`, silences an object or a kind of alert in advance. */
export function SilenceForm({ alert }: { alert?: Alert }) {
  const { values, bind } = useForm({ object: "", kind: "", reason: "", hours: 4, critical: false });
  const objects = Object.entries({
    Host: namedChoices(useItems("host_list")),
    Pool: namedChoices(useItems("pool_list")),
    VM: useClusterChoices("vm_list"),
  }).flatMap(([noun, all]) =>
    all.map(({ value, label }) => ({ value, label: `${noun} ${label}` })),
  );
  const { reason, critical, hours } = values;
  const target = alert
    ? { alert: alert.id, kind: alert.kind, rule: alert.rule, object: alert.object }
    : { object: values.object || null, kind: values.kind || null };
  const send = () => {
    const ends_at = Math.round(Date.now() + hours * 3_600_000);
    return api("alert_silence_create", { body: { ...target, reason, critical, ends_at } });
  };
  const isUseless = alert?.severity === "critical" && !critical;
  return (
    <FormDialog
      title="Silence alerts"
      submit="Silence"
      whyNot={isUseless ? "This alert is critical. Include critical alerts first." : undefined}
      onSubmit={send}
    >
      {alert ? (
        <p>{sentence(alert.message)}</p>
      ) : (
        <>
          <SelectField label="Object" none="Any" choices={objects} {...bind("object")} />
          <SelectField label="Kind of alert" none="Any" choices={KINDS} {...bind("kind")} />
        </>
      )}
      <TextField label="Reason" {...bind("reason")} />
      <NumberField label="Duration (hours)" max={8760} {...bind("hours")} />
      <Checkbox
        label="Include critical alerts"
        hint="Otherwise, a warning that becomes critical is sent."
        {...bind("critical")}
      />
    </FormDialog>
  );
}
