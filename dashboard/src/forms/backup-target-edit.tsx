import { api } from "~/api/client";
import type { BackupLocation, BackupTarget, S3Location } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import { CertificateField } from "~/components/file-fields";
import { NameField } from "~/forms/checked-fields";
import { FieldRow } from "~/ui/Field";
import { Notice } from "~/ui/Notice";
import { Checkbox, RadioCards } from "~/ui/choice-fields";
import { OptionalNumberField } from "~/ui/number-fields";
import { NewPasswordField, TextField } from "~/ui/text-fields";
import { type FormState, orEmpty, useForm } from "~/ui/use-form";

const EMPTY_S3 = { endpoint: "", bucket: "", access_key: "" };
const DAYS_MAX = 3650;

export function BackupTargetForm({ target }: { target?: BackupTarget }) {
  const old = target?.location;
  const { values, bind, changes } = useForm({
    name: target?.name ?? "",
    type: (old && "s3" in old ? "s3" : "nfs") as "nfs" | "s3",
    passphrase: "",
    existing: "no" as "no" | "yes",
    upload: target?.upload_mib_per_second ?? null,
    download: target?.download_mib_per_second ?? null,
    undelete: null as number | null,
  });
  const nfs = useForm(old && "nfs" in old ? old.nfs : { server: "", export: "" });
  const s3 = useForm<S3Location>(old && "s3" in old ? old.s3 : EMPTY_S3);
  const { name, type, passphrase } = values;
  const location: BackupLocation = type === "nfs" ? { nfs: nfs.values } : { s3: s3.values };
  // The secret key is never returned, so an unchanged location must not be sent back.
  const moved = !target || !!changes.type || Object.keys({ nfs, s3 }[type].changes).length > 0;
  const canUndelete = type === "s3" && (!!target || values.existing === "yes");
  const options = {
    upload_mib_per_second: changes.upload === null ? 0 : changes.upload,
    download_mib_per_second: changes.download === null ? 0 : changes.download,
    undelete_days: canUndelete ? (values.undelete ?? undefined) : undefined,
  };

  return (
    <FormDialog
      title={target ? `Edit ${target.name}` : "Add target"}
      description={target && "New settings take effect only if they open the same repository."}
      submit={target ? "Save" : "Add"}
      onSubmit={() =>
        target
          ? api("backup_target_update", {
              target: target.id,
              body: {
                name: changes.name,
                location: moved ? location : undefined,
                passphrase: passphrase || undefined,
                ...options,
              },
            })
          : api("backup_target_create", { body: { name, location, passphrase, ...options } })
      }
    >
      {target?.warnings?.map((warning) => (
        <Notice key={warning} tone="warning" title="Warning">
          {warning}
        </Notice>
      ))}
      <NameField {...bind("name")} />
      <RadioCards label="Type" columns choices={{ nfs: "NFS", s3: "S3" }} {...bind("type")} />
      {type === "nfs" ? (
        <FieldRow>
          <TextField label="Server" placeholder="192.0.2.20" {...nfs.bind("server")} />
          <TextField label="Export" placeholder="/srv/backups" {...nfs.bind("export")} />
        </FieldRow>
      ) : (
        <S3Fields {...s3} needsSecret={moved} />
      )}
      <FieldRow>
        <OptionalNumberField
          label="Upload limit (MiB/s)"
          placeholder="Unlimited"
          hint="For each host."
          {...bind("upload")}
        />
        <OptionalNumberField
          label="Download limit (MiB/s)"
          placeholder="Unlimited"
          hint="For each host."
          {...bind("download")}
        />
      </FieldRow>
      {!target && (
        <RadioCards
          label="Repository"
          columns
          choices={{ no: "New", yes: "Existing" }}
          {...bind("existing")}
        />
      )}
      {canUndelete && (
        <OptionalNumberField
          label="Undelete (days)"
          max={DAYS_MAX}
          hint="Brings back what was deleted or overwritten in a versioned bucket in the last days."
          {...bind("undelete")}
        />
      )}
      {target || values.existing === "yes" ? (
        <TextField
          label="Passphrase"
          type="password"
          autoComplete="new-password"
          optional={!!target}
          hint={target && "Another passphrase of this repository. Leave empty to keep the current."}
          {...bind("passphrase")}
        />
      ) : (
        <>
          <FieldRow>
            <NewPasswordField label="Passphrase" {...bind("passphrase")} />
          </FieldRow>
          <Notice tone="warning" title="Keep the passphrase outside the cluster">
            If the cluster is lost, the backups cannot be restored without it.
          </Notice>
        </>
      )}
    </FormDialog>
  );
}

function S3Fields({
  bind,
  set,
  values,
  needsSecret,
}: FormState<S3Location> & { needsSecret: boolean }) {
  return (
    <>
      <FieldRow>
        <TextField label="Endpoint" placeholder="https://s3.example.com" {...bind("endpoint")} />
        <TextField label="Region" optional placeholder="us-east-1" {...orEmpty(bind("region"))} />
      </FieldRow>
      <FieldRow>
        <TextField label="Bucket" {...bind("bucket")} />
        <TextField
          label="Prefix"
          optional
          value={values.prefix ?? ""}
          onChange={(prefix) => set({ prefix })}
        />
      </FieldRow>
      <FieldRow>
        <TextField label="Access key" {...bind("access_key")} />
        <TextField
          label="Secret key"
          type="password"
          autoComplete="new-password"
          optional={!needsSecret}
          {...orEmpty(bind("secret_key"))}
        />
      </FieldRow>
      <OptionalNumberField
        label="Object lock (days)"
        max={DAYS_MAX}
        hint="Nobody can destroy a backup in this period, or shorten it. The bucket needs object lock."
        value={values.object_lock_days || null}
        onChange={(days) => set({ object_lock_days: days ?? 0 })}
      />
      <Checkbox
        label="Virtual-hosted addressing"
        value={values.virtual_hosted ?? false}
        onChange={(virtual_hosted) => set({ virtual_hosted })}
      />
      <CertificateField
        label="CA certificate"
        optional
        rows={2}
        hint="PEM. Needed if no public authority issued the endpoint's certificate."
        {...orEmpty(bind("ca_certificate"))}
      />
    </>
  );
}
