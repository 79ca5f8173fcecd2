import { useMutation } from "@tanstack/react-query";
import { api } from "~/api/client";
import type { ImportSource } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import { ErrorNotice } from "~/components/notices";
import { NameField } from "~/forms/checked-fields";
import { Button } from "~/ui/Button";
import { CopyField } from "~/ui/CopyField";
import { FieldRow } from "~/ui/Field";
import { Notice } from "~/ui/Notice";
import { Checkbox } from "~/ui/choice-fields";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

/** The notation of ESXi's console and of browsers. */
export const formatFingerprint = (hex: string) => hex.toUpperCase().replace(/(..)(?=.)/g, "$1:");

export function ImportSourceForm({ source }: { source?: ImportSource }) {
  const { values, bind, set, changes } = useForm({
    name: source?.name ?? "",
    url: source?.url ?? "",
    user: source?.user ?? "",
    password: "",
    /** The fingerprint that the user has confirmed. */
    confirmed: source?.fingerprint ?? "",
  });
  const { name, url, user, password, confirmed } = values;
  const probe = useMutation({
    mutationFn: (url: string) => api("import_source_probe", { body: { url } }),
  });
  const shown = probe.variables === url ? probe.data?.fingerprint : undefined;
  const moved = url !== source?.url;
  const fingerprint = shown ?? (moved ? undefined : source?.fingerprint);
  const needsPassword = moved || user !== source?.user;
  const pinned = source?.fingerprint;

  return (
    <FormDialog
      title={source ? `Edit ${source.name}` : "Add source"}
      description="A vCenter server or a standalone ESXi host, version 6.5 or later."
      submit={source ? "Save" : "Add"}
      whyNot={fingerprint === confirmed ? undefined : "Check and confirm the certificate first."}
      onSubmit={() =>
        source
          ? api("import_source_update", {
              source: source.id,
              body: {
                name: changes.name,
                url: moved ? url : undefined,
                user: changes.user,
                password: password || undefined,
                fingerprint: confirmed === pinned ? undefined : confirmed,
              },
            })
          : api("import_source_create", {
              body: { name, url, user, password, fingerprint: confirmed },
            })
      }
    >
      <NameField {...bind("name")} />
      <TextField label="URL" placeholder="https://vcenter.example.org" {...bind("url")} />
      <FieldRow>
        <TextField label="User" placeholder="administrator@vsphere.local" {...bind("user")} />
        <TextField
          label="Password"
          type="password"
          autoComplete="new-password"
          optional={!needsPassword}
          hint={!needsPassword && "Leave empty to keep the current."}
          {...bind("password")}
        />
      </FieldRow>
      <div>
        <Button
          busy={probe.isPending}
          whyNot={url ? undefined : "Enter the URL first."}
          onClick={() => probe.mutate(url)}
        >
          Check certificate
        </Button>
      </div>
      <ErrorNotice error={probe.error} />
      {shown && <CopyField label="SHA-256 fingerprint" value={formatFingerprint(shown)} />}
      {shown && shown === pinned && (
        <Notice tone="success" title="The certificate has not changed." />
      )}
      {shown && shown !== pinned && (
        <Checkbox
          label="The fingerprint matches the one on the server itself"
          hint="The password is sent only to a server with this certificate."
          value={confirmed === shown}
          onChange={(matches) => set({ confirmed: matches ? shown : (pinned ?? "") })}
        />
      )}
    </FormDialog>
  );
}
