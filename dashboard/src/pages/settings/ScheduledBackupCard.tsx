import { PlayIcon } from "lucide-react";
import { api } from "~/api/client";
import type { ConfigurationBackup } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { useApi } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { FormDialog } from "~/components/FormDialog";
import { QueryView } from "~/components/QueryView";
import { RelativeTime } from "~/components/RelativeTime";
import { type Action, ActionButton, ActionMenu } from "~/components/actions";
import { BackupTargetField } from "~/components/object-fields";
import { track } from "~/components/track";
import { plural, sentence } from "~/format/text";
import { TargetName } from "~/pages/backups/backup-columns";
import { Card, Properties } from "~/ui/Card";
import { Checkbox } from "~/ui/choice-fields";
import { NumberField } from "~/ui/number-fields";
import { NewPasswordField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

const actions = (): Action[] => [
  {
    label: "Run now",
    icon: PlayIcon,
    operation: "configuration_backup_run",
    run: () => track("Back up the configuration", api("configuration_backup_run")),
  },
  destructiveAction({
    verb: "Remove",
    name: "schedule",
    operation: "configuration_backup_disable",
    losses: ["Future backups of the configuration"],
    onSubmit: () => api("configuration_backup_disable"),
  }),
];

export function ScheduledBackupCard() {
  const query = useApi("configuration_backup_get");
  const status = query.data;
  return (
    <Card
      title="Scheduled backup"
      description="Saves the cluster's configuration to a backup target."
      actions={
        status && (
          <>
            <ActionButton
              label="Set schedule"
              operation="configuration_backup_set"
              dialog={<ScheduleForm status={status} />}
            />
            {status.target && <ActionMenu name="the scheduled backup" actions={actions} />}
          </>
        )
      }
    >
      <QueryView query={query}>
        {({ target, interval_minutes, keep, saved_at, condition }) => (
          <Properties
            values={{
              Target: target ? <TargetName id={target} /> : "None",
              Interval: target && `${interval_minutes} minutes`,
              Keeps: target && plural(keep, "backup"),
              "Last backup": saved_at && <RelativeTime at={saved_at} />,
              Problem: condition && sentence(condition.cause),
            }}
          />
        )}
      </QueryView>
    </Card>
  );
}

function ScheduleForm({ status }: { status: ConfigurationBackup }) {
  const { target, interval_minutes, keep } = status;
  const { values, bind } = useForm({ target: target ?? "", interval_minutes, keep });
  const secret = useForm({ isNew: !target, passphrase: "" });
  const body = {
    ...values,
    passphrase: secret.values.isNew ? secret.values.passphrase : undefined,
  };
  const merged = useMerge(body, status, () => api("configuration_backup_get"));
  return (
    <FormDialog
      title="Schedule configuration backups"
      description="A restore needs this passphrase and the target's. Store both outside the cluster."
      onSubmit={async () => api("configuration_backup_set", { body: await merged() })}
    >
      <BackupTargetField {...bind("target")} />
      <NumberField label="Interval (minutes)" max={10080} {...bind("interval_minutes")} />
      <NumberField label="Backups to keep" max={1000} {...bind("keep")} />
      {target && <Checkbox label="Change the passphrase" {...secret.bind("isNew")} />}
      {secret.values.isNew && (
        <NewPasswordField label="Passphrase" {...secret.bind("passphrase")} />
      )}
    </FormDialog>
  );
}
