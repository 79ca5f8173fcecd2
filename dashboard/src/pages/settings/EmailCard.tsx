import { SendIcon } from "lucide-react";
import { api } from "~/api/client";
import type { EmailSettings } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { useApi } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { FormDialog } from "~/components/FormDialog";
import { QueryView } from "~/components/QueryView";
import { type Action, ActionButton, ActionMenu } from "~/components/actions";
import { CertificateField } from "~/components/file-fields";
import { track } from "~/components/track";
import { Card, Properties } from "~/ui/Card";
import { FieldRow } from "~/ui/Field";
import { SelectField } from "~/ui/choice-fields";
import { OptionalNumberField } from "~/ui/number-fields";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

const SECURITIES = { starttls: "STARTTLS", tls: "TLS", none: "None" };
const PORTS = { starttls: 587, tls: 465, none: 25 };
/** Commas and semicolons separate addresses, except in a quoted name. */
const RECIPIENT = /(?:"[^"]*"|[^,;])+/g;

export function EmailCard() {
  const email = useApi("email_get");
  const settings = email.data?.settings;
  const security = settings?.security ?? "starttls";
  const actions = (): Action[] => [
    {
      label: "Send test email",
      icon: SendIcon,
      run: () => track("Send test email", api("email_test")),
    },
    destructiveAction({
      verb: "Remove",
      name: "mail server",
      operation: "email_delete",
      losses: [`Alert notifications to ${settings?.to.join(", ")}`],
      onSubmit: () => api("email_delete"),
    }),
  ];
  return (
    <Card
      title="Alert email"
      description="Sends a message when an alert starts or ends."
      actions={
        <>
          <ActionButton
            label="Set mail server"
            operation="email_set"
            dialog={<EmailForm settings={settings} />}
          />
          {settings && <ActionMenu name="the mail server" actions={actions} />}
        </>
      }
    >
      <QueryView query={email}>
        {() => (
          <Properties
            values={{
              Server: settings?.server ?? "None",
              Port: settings && (settings.port ?? PORTS[security]),
              Encryption: settings && SECURITIES[security],
              User: settings?.user,
              From: settings?.from,
              To: settings?.to.join("\n"),
            }}
          />
        )}
      </QueryView>
    </Card>
  );
}

function EmailForm({ settings }: { settings?: EmailSettings | null }) {
  const { values, bind } = useForm({
    server: settings?.server ?? "",
    port: settings?.port,
    security: settings?.security ?? "starttls",
    user: settings?.user ?? "",
    password: "",
    from: settings?.from ?? "",
    to: settings?.to.join(", ") ?? "",
    ca_certificate: settings?.ca_certificate ?? "",
  });
  const encrypted = values.security !== "none";
  const user = (encrypted && values.user) || null;
  const body = {
    ...values,
    user,
    password: (user && values.password) || null,
    to: (values.to.match(RECIPIENT) ?? []).map((address) => address.trim()).filter(Boolean),
    ca_certificate: (encrypted && values.ca_certificate) || null,
  };
  const merged = useMerge(body, settings, async () => (await api("email_get")).settings);
  return (
    <FormDialog
      title="Set mail server"
      onSubmit={async () => api("email_set", { body: await merged() })}
    >
      <TextField label="Server" placeholder="smtp.example.com" {...bind("server")} />
      <FieldRow>
        <SelectField label="Encryption" choices={SECURITIES} {...bind("security")} />
        <OptionalNumberField
          label="Port"
          max={65535}
          placeholder={String(PORTS[values.security])}
          {...bind("port")}
        />
      </FieldRow>
      {encrypted && <TextField label="User name" optional {...bind("user")} />}
      {user && (
        <TextField
          label="Password"
          type="password"
          autoComplete="new-password"
          optional={!!settings?.user}
          hint={settings?.user && "Leave empty to keep it, unless the server or user changes."}
          {...bind("password")}
        />
      )}
      <TextField label="From" placeholder="lqx@example.com" {...bind("from")} />
      <TextField label="To" hint="Separate addresses with commas." {...bind("to")} />
      {encrypted && (
        <CertificateField
          label="CA certificate"
          optional
          hint="The PEM certificate of the CA that signed the server's certificate."
          {...bind("ca_certificate")}
        />
      )}
    </FormDialog>
  );
}
