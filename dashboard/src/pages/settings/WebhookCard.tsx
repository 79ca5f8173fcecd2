import { SendIcon } from "lucide-react";
import { api } from "~/api/client";
import { useApi } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { FormDialog } from "~/components/FormDialog";
import { QueryView } from "~/components/QueryView";
import { type Action, ActionButton, ActionMenu } from "~/components/actions";
import { CertificateField } from "~/components/file-fields";
import { track } from "~/components/track";
import { Card, Properties } from "~/ui/Card";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

export function WebhookCard() {
  const webhook = useApi("webhook_get");
  const url = webhook.data?.url ?? "";
  const actions = (): Action[] => [
    {
      label: "Send test alert",
      icon: SendIcon,
      run: () => track("Send test alert", api("webhook_test")),
    },
    destructiveAction({
      verb: "Remove",
      name: "webhook",
      operation: "webhook_delete",
      losses: [`Alert notifications to ${url}`],
      onSubmit: () => api("webhook_delete"),
    }),
  ];
  return (
    <Card
      title="Alert webhook"
      description="Sends a signed request when an alert starts or ends."
      actions={
        <>
          <ActionButton
            label="Configure"
            operation="webhook_set"
            dialog={<WebhookForm url={url} />}
          />
          {url && <ActionMenu name="the webhook" actions={actions} />}
        </>
      }
    >
      <QueryView query={webhook}>{() => <Properties values={{ URL: url || "None" }} />}</QueryView>
    </Card>
  );
}

function WebhookForm({ url }: { url: string }) {
  const { values, bind } = useForm({ url, secret: "", ca_certificate: "" });
  return (
    <FormDialog
      title="Configure alert webhook"
      onSubmit={() =>
        api("webhook_set", { body: { ...values, ca_certificate: values.ca_certificate || null } })
      }
    >
      <TextField label="URL" type="url" {...bind("url")} />
      <TextField
        label="Signing secret"
        type="password"
        autoComplete="new-password"
        minLength={16}
        hint="At least 16 characters. The receiver verifies requests with this secret."
        {...bind("secret")}
      />
      <CertificateField
        label="CA certificate"
        optional
        hint="The PEM certificate of the CA that signed the receiver's certificate."
        {...bind("ca_certificate")}
      />
    </FormDialog>
  );
}
