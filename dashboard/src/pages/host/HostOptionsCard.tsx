import { api } from "~/api/client";
import type { Host, HostClock, HostOptions } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { POLLED, useApi } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { QueryView } from "~/components/QueryView";
import { ActionButton } from "~/components/actions";
import { ConditionNotice } from "~/components/notices";
import { enabledLabel } from "~/format/labels";
import { formatDateTime } from "~/format/time";
import { Card, Properties } from "~/ui/Card";
import { Checkbox } from "~/ui/choice-fields";
import { ListField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

export function HostOptionsCard({ host }: { host: Host }) {
  const options = useApi("host_options_get", { host: host.id });
  const clock = useApi("host_clock_get", { host: host.id }, POLLED);
  return (
    <Card
      title="Time and options"
      actions={
        options.data && (
          <ActionButton
            label="Edit"
            operation="host_options_set"
            dialog={<OptionsForm host={host} options={options.data} />}
          />
        )
      }
    >
      <ConditionNotice condition={clock.data?.condition} />
      <QueryView query={options}>
        {({ ntp_servers, disable_vhost_net }) => (
          <Properties
            values={{
              "NTP servers": ntp_servers?.join(", ") || "From DHCP, or the cluster leader",
              "Host time": clock.data?.time && formatDateTime(clock.data.time),
              Clock: clock.data ? describeClock(clock.data) : clock.error?.message,
              "vhost-net": enabledLabel(!disable_vhost_net),
            }}
          />
        )}
      </QueryView>
    </Card>
  );
}

function describeClock({ sources }: HostClock) {
  const source = sources.find(({ selected }) => selected);
  return source ? `Synchronized to ${source.address}` : "Not synchronized to a server";
}

function OptionsForm({ host, options }: { host: Host; options: HostOptions }) {
  const { values, bind } = useForm({ disable_vhost_net: false, ntp_servers: [], ...options });
  const merged = useMerge(values, options, () => api("host_options_get", { host: host.id }));
  return (
    <FormDialog
      title={`Edit options of ${host.name}`}
      onSubmit={async () => api("host_options_set", { host: host.id, body: await merged() })}
    >
      <ListField
        label="NTP servers"
        optional
        hint="Separate names or addresses with commas."
        {...bind("ntp_servers")}
      />
      <Checkbox
        label="Disable vhost-net"
        hint="VMs that start afterwards process packets in their sandbox, which is slower."
        {...bind("disable_vhost_net")}
      />
    </FormDialog>
  );
}
