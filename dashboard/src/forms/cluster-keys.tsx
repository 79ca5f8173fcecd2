import { useState } from "react";
import { api } from "~/api/client";
import type { KeyServer } from "~/api/generated/schema";
import { downloadBlob } from "~/api/transfer";
import { FormDialog } from "~/components/FormDialog";
import { CertificateField, TextFileField } from "~/components/file-fields";
import { splitList } from "~/format/text";
import { openDialog } from "~/ui/Dialog";
import { Notice } from "~/ui/Notice";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

/** Downloads the keys. With `newKey`, creates one first, and then asks for the saved file. */
export function KeyExportForm({ title, newKey }: { title: string; newKey?: boolean }) {
  async function download() {
    if (newKey) await api("cluster_key_create");
    const { content } = await api("cluster_key_export");
    const time = new Date().toISOString().slice(0, 19).replace(/\D/g, "-");
    const file = new Blob([content], { type: "application/octet-stream" });
    downloadBlob(file, `limiquantix-${time}.keys`);
    if (newKey) openDialog(<KeyImportForm pending />);
  }
  return (
    <FormDialog
      title={title}
      description={
        newKey
          ? "Creates a cluster key and downloads a key file that supersedes any earlier one."
          : "Downloads all cluster keys."
      }
      submit="Download"
      onSubmit={download}
    >
      <Notice tone="warning" title="Store the file outside the cluster, and keep it secret">
        It has no passphrase and opens every encrypted volume. If all hosts are lost, these volumes
        cannot be read without it.
      </Notice>
    </FormDialog>
  );
}

export function KeyImportForm({ pending }: { pending: boolean }) {
  const [content, setContent] = useState("");
  return (
    <FormDialog
      title={pending ? "Activate the new key" : "Import keys"}
      description={
        pending
          ? "Select the downloaded file, to confirm that the key was saved."
          : "Select the newest key file of a restored cluster, or of another cluster's storage."
      }
      submit={pending ? "Activate" : "Import"}
      whyNot={content ? undefined : "Select the key file first."}
      onSubmit={() => refuseWitness().then(() => api("cluster_key_import", { body: { content } }))}
    >
      <TextFileField label="Key file" optional={false} onChange={setContent} />
    </FormDialog>
  );
}

export function KeyServerForm({ current }: { current?: KeyServer | null }) {
  const { values, bind } = useForm({
    addresses: current?.addresses.join(", ") ?? "",
    ca_certificate: current?.ca_certificate ?? "",
    client_certificate: current?.client_certificate ?? "",
    client_key: "",
  });
  const { client_key, ...server } = values;
  const body = { server: { ...server, addresses: splitList(server.addresses) }, client_key };
  return (
    <FormDialog
      wide
      title="Set key server"
      description="The cluster keys move from the hosts' disks to a KMIP server. Never run that server on a volume that this cluster encrypts."
      onSubmit={() => refuseWitness().then(() => api("key_server_set", { body }))}
    >
      <TextField
        label="Addresses"
        hint="Replicas of one key store, separated by commas. The default port is 5696."
        {...bind("addresses")}
      />
      <CertificateField label="CA certificate" hint="PEM." rows={2} {...bind("ca_certificate")} />
      <CertificateField
        label="Client certificate"
        hint="PEM."
        rows={2}
        {...bind("client_certificate")}
      />
      <CertificateField
        label="Private key"
        hint="Unencrypted PEM."
        rows={2}
        {...bind("client_key")}
      />
    </FormDialog>
  );
}

/** A witness refuses keys too, but only after it has received them. */
async function refuseWitness() {
  if ((await api("system_get")).witness)
    throw new Error("A witness must not receive keys. Open the dashboard of another host.");
}
