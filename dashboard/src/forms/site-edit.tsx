import { api } from "~/api/client";
import type { Site, SiteCreate, SiteUpdate } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { saveInSteps } from "~/api/steps";
import { FormDialog } from "~/components/FormDialog";
import { BackupTargetField, HostField } from "~/components/object-fields";
import { CopyField } from "~/ui/CopyField";
import { InfoDialog, openDialog } from "~/ui/Dialog";
import { FieldRow } from "~/ui/Field";
import { NumberField, OptionalNumberField } from "~/ui/number-fields";
import { ListField, TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";
import { NameField } from "./checked-fields";

const QUOTA = {
  label: "Quota (GiB)",
  hint: "For received recovery points, and separately for standby volumes.",
  placeholder: "No limit",
  scale: 1024,
};
const LOCK = {
  label: "Retention lock (hours)",
  hint: "Hourly recovery points stay this long, whatever the other site requests.",
  min: 0,
  max: 168,
};

export function SitePairForm() {
  const cluster = useApi("cluster_name_get").data;
  const own = useForm({ name: "" });
  const { values, bind } = useForm({
    name: "",
    code: "",
    local_addresses: [] as string[],
    host: "",
    target: "",
    quota: null as number | null,
    lock_hours: 24,
  });
  const body: SiteCreate = {
    ...values,
    code: values.code.trim() || undefined,
    host: (!values.target && values.host) || undefined,
    target: values.target || undefined,
    quota: values.quota ?? undefined,
  };

  async function pair() {
    const { code } = await api("site_create", { body });
    if (!code) return;
    openDialog(
      <InfoDialog
        wide
        title="Pairing code created"
        description="At the other site, choose Pair site and enter this code. It works once, within an hour, and is not shown again."
      >
        <CopyField label="Pairing code" value={code} />
      </InfoDialog>,
    );
  }

  return (
    <FormDialog
      wide
      title="Pair site"
      description="Create a pairing code at one cluster, and enter it at the other."
      submit={body.code ? "Pair" : "Create pairing code"}
      onSubmit={() =>
        saveInSteps({
          "name of this site":
            !!own.values.name && (() => api("cluster_name_set", { body: own.values })),
          pairing: pair,
        })
      }
    >
      {!cluster?.name && <NameField label="Name of this site" optional {...own.bind("name")} />}
      <NameField label="Name of the other site" {...bind("name")} />
      <TextField
        label="Code from the other site"
        optional
        hint="Leave empty to create a code."
        {...bind("code")}
      />
      <details onInvalid={(event) => (event.currentTarget.open = true)}>
        <summary>Addresses, storage and limits</summary>
        <ListField
          label="Addresses of this cluster"
          optional
          placeholder="The addresses of the hosts"
          hint="Where the other site reaches this cluster behind NAT, each as HOST:PORT."
          {...bind("local_addresses")}
        />
        <FieldRow>
          <BackupTargetField
            label="Store received points on"
            none="A host's local storage"
            {...bind("target")}
          />
          {!values.target && <HostField none="This host" {...bind("host")} />}
        </FieldRow>
        <FieldRow>
          <OptionalNumberField {...QUOTA} {...bind("quota")} />
          <NumberField {...LOCK} {...bind("lock_hours")} />
        </FieldRow>
      </details>
    </FormDialog>
  );
}

export function SiteEditForm({ site }: { site: Site }) {
  const { changes, bind } = useForm({
    bandwidth_mib_per_second: site.bandwidth_mib_per_second ?? null,
    quota: site.quota ?? null,
    lock_hours: site.lock_hours,
    addresses: site.addresses,
    fingerprint: site.fingerprint ?? "",
  });
  // The API ignores null, and removes a limit that is set to 0.
  const body: SiteUpdate = {
    ...changes,
    ...(changes.quota === null && { quota: 0 }),
    ...(changes.bandwidth_mib_per_second === null && { bandwidth_mib_per_second: 0 }),
  };
  return (
    <FormDialog
      wide
      title={`Edit ${site.name}`}
      onSubmit={() => api("site_update", { site: site.id, body })}
    >
      <OptionalNumberField
        label="Bandwidth limit (MiB/s)"
        hint="For sending to the site, for all hosts together."
        placeholder="No limit"
        {...bind("bandwidth_mib_per_second")}
      />
      <FieldRow>
        <OptionalNumberField {...QUOTA} {...bind("quota")} />
        <NumberField {...LOCK} {...bind("lock_hours")} />
      </FieldRow>
      {site.paired && (
        <>
          <ListField
            label="Addresses of the other site"
            hint="Each as HOST:PORT."
            {...bind("addresses")}
          />
          <TextField label="CA fingerprint of the other site" {...bind("fingerprint")} />
        </>
      )}
    </FormDialog>
  );
}
