import { PencilIcon, ShieldIcon } from "lucide-react";
import { api } from "~/api/client";
import type { RuleDirection, SecurityGroup } from "~/api/generated/schema";
import { useApi, useItems } from "~/api/queries";
import { labelOf, useChoices } from "~/api/sites";
import { destructiveAction } from "~/components/ConfirmDialog";
import { ObjectList } from "~/components/ObjectList";
import { Page } from "~/components/Page";
import { type Action, CreateButton } from "~/components/actions";
import { menuColumn, nameColumn, textColumn } from "~/components/columns";
import { moveToProjectAction } from "~/components/ownership";
import { PROTOCOL_LABELS } from "~/format/labels";
import { plural } from "~/format/text";
import { SecurityGroupForm } from "~/forms/security-group-edit";
import { Tags } from "~/ui/Status";
import type { Column } from "~/ui/Table";

const columns: Column<SecurityGroup>[] = [
  { ...nameColumn, width: "22%" },
  {
    header: "Allowed inbound",
    kind: "wrap",
    cell: (group) => <Rules group={group} direction="ingress" />,
  },
  {
    header: "Allowed outbound",
    kind: "wrap",
    cell: (group) => <Rules group={group} direction="egress" />,
  },
  textColumn("VMs", (group) => group.vms.length, 90),
  menuColumn(groupActions),
];

export function SecurityGroupsPage() {
  return (
    <Page
      title="Security groups"
      description="Stateful firewall rules that follow a VM from host to host."
      actions={
        <CreateButton
          label="Create security group"
          operation="security_group_create"
          dialog={<SecurityGroupForm />}
        />
      }
    >
      <ObjectList
        noun="security group"
        icon={ShieldIcon}
        query={useApi("security_group_list")}
        columns={columns}
        empty="Define the allowed traffic, then assign the group to an adapter on a VM's Hardware tab."
      />
    </Page>
  );
}

function Rules({ group, direction }: { group: SecurityGroup; direction: RuleDirection }) {
  const groups = useChoices(useItems("security_group_list"));
  const rules = group.rules
    .filter((rule) => rule.direction === direction)
    .map(({ protocol = "any", ports, cidr, group: remote }) =>
      [
        PROTOCOL_LABELS[protocol],
        ports,
        direction === "ingress" ? "from" : "to",
        cidr ?? (remote ? labelOf(groups, remote) : "anywhere"),
      ]
        .filter(Boolean)
        .join(" "),
    );
  return rules.length > 0 ? <Tags tags={rules} /> : <span className="muted">Nothing</span>;
}

function groupActions(group: SecurityGroup): Action[] {
  return [
    {
      label: "Edit",
      icon: PencilIcon,
      operation: "security_group_update",
      dialog: <SecurityGroupForm group={group} />,
    },
    moveToProjectAction("security_group", group),
    destructiveAction({
      name: group.name,
      operation: "security_group_delete",
      losses: [`The group ${group.name} and its ${plural(group.rules.length, "rule")}`],
      onSubmit: () => api("security_group_delete", { group: group.id }),
    }),
  ];
}
