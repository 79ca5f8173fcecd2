import { DownloadIcon } from "lucide-react";
import { apiResponse } from "~/api/client";
import { downloadResponse } from "~/api/transfer";
import { FormDialog } from "~/components/FormDialog";
import { ActionButton } from "~/components/actions";
import { CheckBackupForm } from "~/forms/cluster-restore";
import { Card, Properties } from "~/ui/Card";
import { NewPasswordField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

export function BackupCard() {
  return (
    <Card
      title="Backup"
      description="An encrypted copy of the cluster's configuration."
      actions={
        <>
          <ActionButton
            label="Check backup"
            operation="backup_create"
            dialog={<CheckBackupForm />}
          />
          <ActionButton
            label="Download backup"
            icon={DownloadIcon}
            operation="backup_create"
            dialog={<BackupForm />}
          />
        </>
      }
    >
      <Properties
        values={{
          Included: "VM definitions, networks, pools, users and the CA key",
          "Not included": "The contents of volumes and images, and the keys of encrypted volumes",
        }}
      />
    </Card>
  );
}

function BackupForm() {
  const { values, bind } = useForm({ passphrase: "" });
  const fileName = `limiquantix-${new Date().toISOString().slice(0, 10)}.backup`;
  return (
    <FormDialog
      title="Download backup"
      description="The backup cannot be restored without its passphrase."
      submit="Download"
      onSubmit={() => downloadResponse(apiResponse("backup_create", { body: values }), fileName)}
    >
      <NewPasswordField label="Passphrase" {...bind("passphrase")} />
    </FormDialog>
  );
}
