import { api } from "~/api/client";
import type { Ups, UpsPolicy, UpsPower } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { POLLED, useApi } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { FormDialog } from "~/components/FormDialog";
import { QueryView } from "~/components/QueryView";
import { ActionButton } from "~/components/actions";
import { menuColumn, nameColumn, textColumn } from "~/components/columns";
import { sentence } from "~/format/text";
import { formatDuration } from "~/format/time";
import { Card, Properties } from "~/ui/Card";
import { Notice } from "~/ui/Notice";
import { Status } from "~/ui/Status";
import { type Column, Table } from "~/ui/Table";
import { NumberField } from "~/ui/number-fields";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

const POWER = {
  unknown: ["warning", "Unknown"],
  mains: ["success", "On mains"],
  battery: ["warning", "On battery"],
  critical: ["danger", "Running out"],
  off: ["warning", "Switched off"],
} as const satisfies Record<UpsPower, unknown>;

/** A newer host can report a state that this version lacks. */
const powerOf = (power: UpsPower) => POWER[power in POWER ? power : "unknown"];

const columns: Column<Ups>[] = [
  nameColumn,
  textColumn("Address", ({ address }) => address),
  {
    header: "Power",
    kind: "wrap",
    cell: ({ power, error }) => (
      <>
        <Status tone={error ? "danger" : powerOf(power)[0]}>
          {error ? "No contact" : powerOf(power)[1]}
        </Status>
        {error && (
          <small>{`${sentence(error)} Last state: ${powerOf(power)[1].toLowerCase()}.`}</small>
        )}
      </>
    ),
  },
  textColumn("Runtime", ({ runtime_seconds: seconds }) =>
    typeof seconds === "number" ? formatDuration(seconds * 1000) : "Not reported",
  ),
  menuColumn(({ name }) => [
    destructiveAction({
      verb: "Remove",
      name,
      operation: "ups_remove",
      losses: ["Its alerts, and its part in the decision to shut down"],
      onSubmit: () => api("ups_remove", { ups: name }),
    }),
  ]),
];

export function UpsCard() {
  const overview = useApi("ups_get", undefined, POLLED);
  return (
    <Card
      title="UPS shutdown"
      description="Shuts down the cluster before the batteries of all UPS devices run out."
      actions={
        <>
          {overview.data && (
            <ActionButton
              label="Set thresholds"
              operation="ups_policy_set"
              dialog={<PolicyForm policy={overview.data.policy} />}
            />
          )}
          <ActionButton label="Add UPS" operation="ups_add" dialog={<AddForm />} />
        </>
      }
    >
      <QueryView query={overview}>
        {({ devices, policy, shutting_down }) => (
          <>
            {shutting_down && (
              <Notice tone="danger" title="The cluster is shutting down">
                The VMs start again if power returns while the hosts are still on.
              </Notice>
            )}
            <Properties
              values={{
                "Shut down below": `${policy.runtime_seconds} s of runtime`,
                "Guest timeout": `${policy.guest_timeout_seconds} s`,
              }}
            />
            <Table
              label="UPS devices"
              rows={devices}
              columns={columns}
              empty="No UPS is watched."
            />
          </>
        )}
      </QueryView>
    </Card>
  );
}

function AddForm() {
  const { values, bind } = useForm({ name: "", address: "" });
  return (
    <FormDialog title="Add UPS" submit="Add" onSubmit={() => api("ups_add", { body: values })}>
      <TextField label="Name" placeholder="rack-a" {...bind("name")} />
      <TextField
        label="Address"
        placeholder="ups@nas.example.org"
        hint="The device and its Network UPS Tools server, with an optional port."
        {...bind("address")}
      />
    </FormDialog>
  );
}

function PolicyForm({ policy }: { policy: UpsPolicy }) {
  const { values, bind } = useForm(policy);
  const merged = useMerge(values, policy, async () => (await api("ups_get")).policy);
  return (
    <FormDialog
      title="Set UPS thresholds"
      onSubmit={async () => api("ups_policy_set", { body: await merged() })}
    >
      <NumberField
        label="Runtime (seconds)"
        hint="The cluster shuts down when every UPS is on battery with less runtime than this."
        min={0}
        max={86400}
        {...bind("runtime_seconds")}
      />
      <NumberField
        label="Guest timeout (seconds)"
        hint="A guest that has not shut down by then is powered off."
        max={3600}
        {...bind("guest_timeout_seconds")}
      />
    </FormDialog>
  );
}
