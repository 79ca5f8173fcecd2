import { api } from "~/api/client";
import type { Action, RoleDefinition, RoleSpec, ScopeKind } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { useItems } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { humanize } from "~/format/text";
import { NameField } from "~/forms/checked-fields";
import { CheckboxGroup } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";

const SECTIONS: Record<ScopeKind, string> = {
  vm: "Effective in any grant",
  project: "Effective in a grant on a project or the cluster",
  cluster: "Effective in a grant on the cluster",
};

export function RoleForm({ role, actions }: { role?: RoleDefinition; actions?: Action[] }) {
  const known = useItems("action_list");
  const { values, bind } = useForm<{ name: string; actions: string[] }>({
    name: role?.name ?? "",
    actions: role?.actions ?? actions ?? ["view"],
  });
  const body = values as RoleSpec;
  const merged = useMerge(body, role, ({ id }) => api("role_get", { role: id }));
  return (
    <FormDialog
      title={role ? `Edit ${role.name}` : "Create role"}
      description={role && "The change applies to existing grants at once."}
      submit={role ? "Save" : "Create"}
      onSubmit={async () =>
        role
          ? api("role_update", { role: role.id, body: await merged() })
          : api("role_create", { body })
      }
    >
      <NameField {...bind("name")} />
      {Object.entries(SECTIONS).map(([scope, label]) => (
        <CheckboxGroup
          key={scope}
          label={label}
          choices={known
            .filter(({ narrowest_scope }) => narrowest_scope === scope)
            .map(({ action, description }) => ({
              value: action,
              label: humanize(action),
              detail: description,
              disabled: action === "view",
            }))}
          {...bind("actions")}
        />
      ))}
    </FormDialog>
  );
}
