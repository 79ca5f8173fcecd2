import { DownloadIcon, KeyRoundIcon, ServerIcon, UnplugIcon, UploadIcon } from "lucide-react";
import { api } from "~/api/client";
import type { Encryption } from "~/api/generated/schema";
import { POLLED, useApi, useNames } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { QueryView } from "~/components/QueryView";
import { type Action, ActionButton, ActionMenu } from "~/components/actions";
import { WarningList } from "~/components/notices";
import { plural } from "~/format/text";
import { formatDateTime } from "~/format/time";
import { KeyExportForm, KeyImportForm, KeyServerForm } from "~/forms/cluster-keys";
import { Card, Properties } from "~/ui/Card";

export function EncryptionCard() {
  const query = useApi("encryption_get", undefined, POLLED);
  const { data } = query;
  const title = data?.current_key ? "Rotate the cluster key" : "Set up volume encryption";
  return (
    <Card
      title="Volume encryption"
      description="The cluster key protects the keys of encrypted volumes."
      actions={
        data && (
          <>
            <ActionButton
              label={data.current_key ? "Rotate key" : "Set up"}
              icon={KeyRoundIcon}
              operation="cluster_key_create"
              dialog={<KeyExportForm newKey title={title} />}
            />
            <ActionMenu name="the cluster keys" actions={() => keyActions(data)} />
          </>
        )
      }
    >
      <QueryView query={query}>{(status) => <KeyStatus {...status} />}</QueryView>
    </Card>
  );
}

function KeyStatus(status: Encryption) {
  const { current_key, pending_key, keys, hosts, key_server } = status;
  const expiry = status.client_certificate_expires_at;
  const names = useNames("host_list");
  const current = keys.find(({ id }) => id === current_key);
  const waiting = keys.reduce((sum, key) => sum + (key === current ? 0 : key.wrapped_keys), 0);
  const problems = hosts.flatMap((report) => {
    const missing = keys.filter(({ id }) => !report.keys.includes(id));
    const notes = missing.map(({ id }) => `lacks key ${id}`);
    if (report.problem) notes.push(report.problem);
    if (!report.sealed) notes.push("not sealed by a TPM");
    return notes.length ? `${names.get(report.host) ?? report.host}: ${notes.join("; ")}` : [];
  });
  return (
    <Properties
      values={{
        "Cluster key": current ? <code>{current.id}</code> : "Not set up",
        Created: current && formatDateTime(current.created_at),
        "Pending key": pending_key && `${pending_key}, unused until you import its key file`,
        Rotation: waiting > 0 && `${plural(waiting, "data key")} left under earlier keys`,
        "Key server": key_server?.addresses.join(", ") ?? "None",
        "Client certificate": expiry ? `Valid until ${formatDateTime(expiry)}` : undefined,
        Hosts: problems.length > 0 && <WarningList title="Check these hosts" items={problems} />,
      }}
    />
  );
}

function keyActions({ keys, pending_key, key_server }: Encryption): Action[] {
  return [
    {
      label: "Export keys",
      icon: DownloadIcon,
      operation: "cluster_key_export",
      whyNot: keys.length ? undefined : "Set up encryption first.",
      dialog: <KeyExportForm title="Export keys" />,
    },
    {
      label: "Import keys",
      icon: UploadIcon,
      operation: "cluster_key_import",
      dialog: <KeyImportForm pending={!!pending_key} />,
    },
    {
      label: "Set key server",
      icon: ServerIcon,
      operation: "key_server_set",
      dialog: <KeyServerForm current={key_server} />,
    },
    {
      label: "Remove key server",
      icon: UnplugIcon,
      operation: "key_server_delete",
      whyNot: key_server ? undefined : "No key server is set.",
      dialog: (
        <FormDialog
          title="Remove key server"
          description="Hosts store the cluster keys on their disks again. The server keeps its copies."
          submit="Remove"
          onSubmit={() => api("key_server_delete")}
        />
      ),
    },
  ];
}
