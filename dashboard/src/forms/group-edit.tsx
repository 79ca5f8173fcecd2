import { api } from "~/api/client";
import type { Group, GroupSpec } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { useItems } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { NameField } from "~/forms/checked-fields";
import { SearchableChecks } from "~/ui/SearchableChecks";
import { namedChoices } from "~/ui/choice-fields";
import { TextArea } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

export function GroupForm({ group }: { group?: Group }) {
  const users = useItems("user_list");
  const { values, bind } = useForm({
    name: group?.name ?? "",
    members: group?.members ?? [],
    external: group?.external.join("\n") ?? "",
  });
  // Only a line break separates entries, because LDAP names contain commas and spaces.
  const lines = values.external.split("\n").map((line) => line.trim());
  const body: GroupSpec = { ...values, external: lines.filter(Boolean) };
  const merged = useMerge(body, group, ({ id }) => api("group_get", { group: id }));
  return (
    <FormDialog
      title={group ? `Edit ${group.name}` : "Create group"}
      submit={group ? "Save" : "Create"}
      onSubmit={async () =>
        group
          ? api("group_update", { group: group.id, body: await merged() })
          : api("group_create", { body })
      }
    >
      <NameField {...bind("name")} />
      <SearchableChecks label="Users" choices={namedChoices(users)} {...bind("members")} />
      <TextArea
        label="Provider groups"
        optional
        placeholder="corp:developers"
        hint="One PROVIDER:GROUP per line. Users in these groups are members too."
        {...bind("external")}
      />
    </FormDialog>
  );
}
