import { api } from "~/api/client";
import type { BackupLocation, BackupTarget, S3Location } from "~/api/generated/schema";
import { finishTasks, withCheck } from "~/api/tasks";
import { FormDialog } from "~/components/FormDialog";
import { CertificateField } from "~/components/file-fields";
import { plural } from "~/format/text";
import { NameField } from "~/forms/checked-fields";
import { FieldRow } from "~/ui/Field";
import { Notice } from "~/ui/Notice";
import { Checkbox, RadioCards } from "~/ui/choice-fields";
import { OptionalNumberField } from "~/ui/number-fields";
import { NewPasswordField, TextField } from "~/ui/text-fields";
import { type FormState, orEmpty, useForm } from "~/ui/use-form";

const EMPTY_S3 = { endpoint: "", bucket: "", access_key: "" };
const DAYS_MAX = 3650;
const NOTHING_FOUND =
  "The target was added, but it has no VM backups. A mistyped location gets a new, empty repository. Check the location, and remove the target if it is wrong.";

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

  // Only the task opens the repository, so the form stays until a wrong entry can no longer fail it.
  async function update({ id }: BackupTarget) {
    const body = {
      name: changes.name,
      location: moved ? location : undefined,
      passphrase: passphrase || undefined,
      ...options,
    };
    return finishTasks(api("backup_target_update", { target: id, body }));
  }

  async function add() {
    const added = finishTasks(
      api("backup_target_create", { body: { name, location, passphrase, ...options } }),
    );
    return withCheck(added, async () => {
      if (values.existing === "no") return;
      const { backups } = await api("backup_target_get", { target: (await added).object.id });
      if (backups === 0) throw new Error(NOTHING_FOUND);
    });
  }

  return (
    <FormDialog
      title={target ? `Edit ${target.name}` : "Add target"}
      description={target && "New settings take effect only if they open the same repository."}
      submit={target ? "Save" : "Add"}
      onSubmit={target ? () => update(target) : add}
    >
      <NameField {...bind("name")} />
      <RadioCards label="Type" columns choices={{ nfs: "NFS", s3: "S3" }} {...bind("type")} />
      {type === "nfs" ? (
        <FieldRow>
          <TextField label="Server" placeholder="192.0.2.20" {...nfs.bind("server")} />
          <TextField label="Export" placeholder="/srv/backups" {...nfs.bind("export")} />
        </FieldRow>
      ) : (
        <S3Fields {...s3} needsSecret={moved} isEdit={!!target} />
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
          hint="Brings back the files that were deleted or overwritten in this many past days. Needs a versioned bucket."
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
  changes,
  needsSecret,
  isEdit,
}: FormState<S3Location> & { needsSecret: boolean; isEdit: boolean }) {
  return (
    <>
      <FieldRow>
        <TextField label="Endpoint" placeholder="https://s3.example.com" {...bind("endpoint")} />
        <TextField label="Region" optional placeholder="Automatic" {...orEmpty(bind("region"))} />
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
          hint={isEdit && "Needed to change any S3 setting."}
          {...orEmpty(bind("secret_key"))}
        />
      </FieldRow>
      <OptionalNumberField
        label="Object lock (days)"
        max={DAYS_MAX}
        hint="Nobody can destroy a backup for this long. Object lock must be enabled on the bucket."
        value={values.object_lock_days || null}
        onChange={(days) => set({ object_lock_days: days ?? 0 })}
      />
      {!!changes.object_lock_days && (
        <Notice tone="warning" title="Locks cannot be shortened or removed">
          Every backup on this target, old or new, is stored for at least{" "}
          {plural(changes.object_lock_days, "more day")}, even if you delete it.
        </Notice>
      )}
      <Checkbox
        label="Virtual-hosted addressing"
        hint="For services that need the bucket's name in the host name."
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
