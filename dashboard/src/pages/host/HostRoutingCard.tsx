import { api } from "~/api/client";
import type { Host, HostRouting } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { useApi } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { QueryView } from "~/components/QueryView";
import { ActionButton } from "~/components/actions";
import { Card, Properties } from "~/ui/Card";
import { ListField, TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

export function HostRoutingCard({ host }: { host: Host }) {
  const query = useApi("host_routing_get", { host: host.id });
  const form = query.data && <RoutingForm host={host} routing={query.data} />;
  const edit = <ActionButton label="Edit routing" operation="host_routing_set" dialog={form} />;
  return (
    <Card title="Routes and proxy" actions={form && edit}>
      <QueryView query={query}>
        {({ routes, http_proxy, no_proxy }) => (
          <Properties
            values={{
              "Static routes": routes?.join("\n").replaceAll("=", " via ") || "None",
              "HTTP proxy": http_proxy ?? "None",
              "No proxy for": no_proxy?.join(", "),
            }}
          />
        )}
      </QueryView>
    </Card>
  );
}

function RoutingForm({ host, routing }: { host: Host; routing: HostRouting }) {
  const { values, bind } = useForm({
    routes: [],
    no_proxy: [],
    ...routing,
    http_proxy: routing.http_proxy ?? "",
  });
  const body = { ...values, http_proxy: values.http_proxy || undefined };
  const merged = useMerge(body, routing, () => api("host_routing_get", { host: host.id }));
  return (
    <FormDialog
      title={`Edit routing of ${host.name}`}
      onSubmit={async () => api("host_routing_set", { host: host.id, body: await merged() })}
    >
      <ListField label="Static routes" optional hint="SUBNET=GATEWAY, …" {...bind("routes")} />
      <TextField label="HTTP proxy" optional hint="http://HOST:PORT" {...bind("http_proxy")} />
      <ListField label="No proxy for" optional hint="Domains or addresses." {...bind("no_proxy")} />
    </FormDialog>
  );
}
