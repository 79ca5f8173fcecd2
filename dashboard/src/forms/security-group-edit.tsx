import { api } from "~/api/client";
import type { RuleProtocol, SecurityGroup, SecurityRule } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { useItems } from "~/api/queries";
import { useChoices } from "~/api/sites";
import { FormDialog } from "~/components/FormDialog";
import { PROTOCOL_LABELS } from "~/format/labels";
import { NameField } from "~/forms/checked-fields";
import { FieldRow } from "~/ui/Field";
import { ListEditor } from "~/ui/ListEditor";
import { SelectField } from "~/ui/choice-fields";
import { TextField } from "~/ui/text-fields";
import { type FormState, orEmpty, useForm } from "~/ui/use-form";

const ALLOW_OUTBOUND: SecurityRule = { direction: "egress" };

export function SecurityGroupForm({ group }: { group?: SecurityGroup }) {
  const { values: body, bind } = useForm({
    name: group?.name ?? "",
    rules: group?.rules ?? [ALLOW_OUTBOUND],
  });
  const merged = useMerge(body, group, ({ id }) => api("security_group_get", { group: id }));
  return (
    <FormDialog
      wide
      title={group ? `Edit ${group.name}` : "Create security group"}
      description="Traffic that no rule allows is dropped, in both directions. Replies are always allowed."
      submit={group ? "Save" : "Create"}
      onSubmit={async () =>
        group
          ? api("security_group_update", { group: group.id, body: await merged() })
          : api("security_group_create", { body })
      }
    >
      <NameField {...bind("name")} />
      <ListEditor<SecurityRule>
        noun="rule"
        blank={{ direction: "ingress", protocol: "tcp" }}
        {...bind("rules")}
      >
        {(rule) => <RuleFields {...rule} />}
      </ListEditor>
    </FormDialog>
  );
}

const hasPorts = (protocol?: RuleProtocol) => protocol === "tcp" || protocol === "udp";

function RuleFields({ values, bind, set }: FormState<SecurityRule>) {
  const groups = useChoices(useItems("security_group_list"));
  return (
    <FieldRow>
      <SelectField
        label="Direction"
        choices={{ ingress: "Inbound", egress: "Outbound" }}
        {...bind("direction")}
      />
      <SelectField
        label="Protocol"
        choices={PROTOCOL_LABELS}
        value={values.protocol ?? "any"}
        onChange={(protocol) =>
          set({ protocol, ports: hasPorts(protocol) ? values.ports : undefined })
        }
      />
      <TextField
        label="Ports"
        required={false}
        placeholder="All"
        disabled={!hasPorts(values.protocol)}
        {...orEmpty(bind("ports"))}
      />
      <SelectField
        label="Remote"
        none="Address"
        choices={groups}
        value={values.group ?? ""}
        onChange={(id) => set({ group: id || undefined, cidr: undefined })}
      />
      <TextField
        label="CIDR"
        required={false}
        placeholder={values.group ? "" : "Anywhere"}
        disabled={!!values.group}
        {...orEmpty(bind("cidr"))}
      />
    </FieldRow>
  );
}
