import { api } from "~/api/client";
import type { Syslog } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { POLLED, useApi } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { FormDialog } from "~/components/FormDialog";
import { QueryView } from "~/components/QueryView";
import { ActionButton, ActionMenu } from "~/components/actions";
import { CertificateField } from "~/components/file-fields";
import { Card, Properties } from "~/ui/Card";
import { FieldRow } from "~/ui/Field";
import { Status } from "~/ui/Status";
import { SelectField } from "~/ui/choice-fields";
import { OptionalNumberField } from "~/ui/number-fields";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

const TRANSPORTS = { tls: "TLS", tcp: "TCP", udp: "UDP" };
const FRAMINGS = { octet_counting: "Octet counting", line_feed: "Line feed" };
const CONTENTS = { all: "Audit records and host logs", audit: "Audit records", logs: "Host logs" };

export function SyslogCard() {
  const syslog = useApi("syslog_get", undefined, POLLED);
  const settings = syslog.data?.settings;
  const remove = destructiveAction({
    verb: "Remove",
    name: "syslog server",
    operation: "syslog_delete",
    losses: [`Forwarding to ${settings?.server}`],
    onSubmit: () => api("syslog_delete"),
  });
  return (
    <Card
      title="Syslog"
      description="Forwards audit records and host logs to a server."
      actions={
        <>
          <ActionButton
            label="Set server"
            operation="syslog_set"
            dialog={<SyslogForm {...syslog.data} />}
          />
          {settings && <ActionMenu name="the syslog server" actions={() => [remove]} />}
        </>
      }
    >
      <QueryView query={syslog}>{(status) => <Delivery {...status} />}</QueryView>
    </Card>
  );
}

function Delivery({ settings, framing, hosts, audit_pending, audit_dropped }: Syslog) {
  if (!settings) return <Properties values={{ Server: "None" }} />;
  const statuses = hosts.map(({ name, sent, dropped, error }) => (
    <div key={name}>
      <Status tone={error ? "danger" : "success"}>
        {name}: {error ?? `${sent} sent, ${dropped} dropped`}
      </Status>
    </div>
  ));
  return (
    <Properties
      values={{
        Server: settings.server,
        Port: settings.port,
        Transport: TRANSPORTS[settings.transport ?? "tls"],
        Framing: settings.transport !== "udp" && FRAMINGS[framing ?? "octet_counting"],
        Content: CONTENTS[settings.content ?? "all"],
        "Audit records": `${audit_pending} pending, ${audit_dropped} dropped`,
        Hosts: statuses,
      }}
    />
  );
}

function SyslogForm({ settings, framing }: Partial<Syslog>) {
  const { values, bind } = useForm({
    server: settings?.server ?? "",
    port: settings?.port,
    transport: settings?.transport ?? "tls",
    framing: framing ?? "octet_counting",
    content: settings?.content ?? "all",
    ca_certificate: settings?.ca_certificate ?? "",
  });
  const isTls = values.transport === "tls";
  const body = { ...values, ca_certificate: (isTls && values.ca_certificate) || null };
  const merged = useMerge(body, settings && { ...settings, framing }, () =>
    api("syslog_get").then((it) => it.settings && { ...it.settings, framing: it.framing }),
  );
  return (
    <FormDialog
      title="Set syslog server"
      onSubmit={async () => api("syslog_set", { body: await merged() })}
    >
      <TextField label="Server" placeholder="logs.example.com" {...bind("server")} />
      <FieldRow>
        <SelectField label="Transport" choices={TRANSPORTS} {...bind("transport")} />
        <OptionalNumberField
          label="Port"
          max={65535}
          placeholder={isTls ? "6514" : "514"}
          {...bind("port")}
        />
      </FieldRow>
      {values.transport !== "udp" && (
        <SelectField
          label="Framing"
          choices={FRAMINGS}
          hint="Logstash and Fluent Bit need line feeds."
          {...bind("framing")}
        />
      )}
      <SelectField label="Content" choices={CONTENTS} {...bind("content")} />
      {isTls && (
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
