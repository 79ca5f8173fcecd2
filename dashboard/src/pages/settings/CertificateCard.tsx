import { DownloadIcon, PencilIcon, UploadIcon } from "lucide-react";
import { useState } from "react";
import { api } from "~/api/client";
import { apiUrl, type Output } from "~/api/operations";
import { useApi } from "~/api/queries";
import { downloadUrl } from "~/api/transfer";
import { destructiveAction } from "~/components/ConfirmDialog";
import { FormDialog } from "~/components/FormDialog";
import { QueryView } from "~/components/QueryView";
import { type Action, ActionButton, ActionMenu } from "~/components/actions";
import { CertificateField } from "~/components/file-fields";
import { splitList } from "~/format/text";
import { formatDateTime } from "~/format/time";
import { Card, Properties } from "~/ui/Card";
import { TextArea, TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

export function CertificateCard() {
  const certificate = useApi("certificate_get");
  const { data } = certificate;
  return (
    <Card
      title="TLS certificate"
      description="Trust the cluster's CA or upload your own certificate to avoid browser warnings."
      actions={
        <>
          <ActionButton
            label="Download CA"
            icon={DownloadIcon}
            run={() => downloadUrl(apiUrl("certificate_ca_get"), "limiquantix-ca.pem")}
          />
          {data && <ActionMenu name="the certificate" actions={() => certificateActions(data)} />}
        </>
      }
    >
      <QueryView query={certificate}>
        {({ ca_fingerprint, dns_names, site }) => (
          <Properties
            values={{
              "CA fingerprint": <code>{ca_fingerprint}</code>,
              "DNS names": dns_names.join(", ") || "None",
              "Custom certificate": site?.dns_names.join(", ") ?? "None",
              "Custom certificate expires": site && formatDateTime(site.expires_at),
            }}
          />
        )}
      </QueryView>
    </Card>
  );
}

function certificateActions({ dns_names, site }: Output<"certificate_get">) {
  const actions: Action[] = [
    {
      label: "Edit DNS names",
      icon: PencilIcon,
      operation: "certificate_names_set",
      dialog: <NamesForm names={dns_names} />,
    },
    {
      label: "Upload custom certificate",
      icon: UploadIcon,
      operation: "certificate_site_set",
      dialog: <SiteForm />,
    },
  ];
  if (!site) return actions;
  const remove = destructiveAction({
    verb: "Remove",
    name: "custom certificate",
    operation: "certificate_site_delete",
    losses: [`The certificate and private key for ${site.dns_names.join(", ")}`],
    onSubmit: () => api("certificate_site_delete"),
  });
  return [...actions, { ...remove, label: "Remove custom certificate" }];
}

function NamesForm({ names }: { names: string[] }) {
  const [text, setText] = useState(names.join("\n"));
  return (
    <FormDialog
      title="Edit DNS names"
      description="Every host adds these names to its certificate."
      onSubmit={() => api("certificate_names_set", { body: { dns_names: splitList(text) } })}
    >
      <TextArea
        label="DNS names"
        optional
        hint="One name per line."
        value={text}
        onChange={setText}
      />
    </FormDialog>
  );
}

function SiteForm() {
  const { values, bind } = useForm({ certificate_chain: "", private_key: "", password: "" });
  const body = { ...values, password: values.password || undefined };
  return (
    <FormDialog
      wide
      title="Upload custom certificate"
      description="Hosts present this certificate to clients that connect by one of its DNS names."
      submit="Upload"
      onSubmit={() => api("certificate_site_set", { body })}
    >
      <CertificateField
        label="Certificate chain"
        hint="The server certificate and its intermediates, in any order. A file can be PEM, DER, PKCS#7 or PKCS#12 (.pfx)."
        {...bind("certificate_chain")}
      />
      <CertificateField
        label="Private key"
        hint="Leave empty if the first file contains the key."
        rows={2}
        optional
        {...bind("private_key")}
      />
      <TextField
        label="Password"
        type="password"
        hint="For a PKCS#12 file or an encrypted key. It is not stored."
        optional
        {...bind("password")}
      />
    </FormDialog>
  );
}
