import { api } from "~/api/client";
import type { Permission, Role, User, UserCreate } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import { ROLE_LABELS } from "~/format/labels";
import { NameField } from "~/forms/checked-fields";
import { FieldRow } from "~/ui/Field";
import { CheckboxGroup, type Choice, RadioCards } from "~/ui/choice-fields";
import { NewPasswordField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

const ROLES: Choice<Role>[] = [
  { value: "none", label: ROLE_LABELS.none, detail: "Has only the roles granted under Access." },
  { value: "viewer", label: ROLE_LABELS.viewer, detail: "Has read-only access." },
  {
    value: "operator",
    label: ROLE_LABELS.operator,
    detail: "Manages VMs and opens their consoles.",
  },
  { value: "admin", label: ROLE_LABELS.admin, detail: "Also manages hosts, users and settings." },
];

const PERMISSIONS: Choice<Permission>[] = [
  { value: "guest_exec", label: "Run programs in guests" },
  { value: "guest_files", label: "Copy files to and from guests" },
  { value: "guest_credentials", label: "Set passwords and SSH keys in guests" },
];

export function UserCreateForm() {
  const { values, bind } = useForm<Required<UserCreate>>({ name: "", password: "", role: "none" });
  return (
    <FormDialog
      title="Create user"
      submit="Create"
      onSubmit={() => api("user_create", { body: values })}
    >
      <NameField {...bind("name")} />
      <FieldRow>
        <NewPasswordField label="Password" {...bind("password")} />
      </FieldRow>
      <RadioCards label="Role" choices={ROLES} {...bind("role")} />
    </FormDialog>
  );
}

export function UserRoleForm({ user }: { user: User }) {
  const { values, bind } = useForm({ role: user.role });
  return (
    <FormDialog
      title={`Change role of ${user.name}`}
      onSubmit={() => api("user_update", { user: user.id, body: values })}
    >
      <RadioCards label="Role" choices={ROLES} {...bind("role")} />
    </FormDialog>
  );
}

export function UserPermissionsForm({ user }: { user: User }) {
  const held = user.permissions ?? [];
  const { values, bind } = useForm({ chosen: held as string[] });
  const chosen = PERMISSIONS.map(({ value }) => value).filter((it) => values.chosen.includes(it));
  const body = {
    grant: chosen.filter((permission) => !held.includes(permission)),
    revoke: held.filter((permission) => !chosen.includes(permission)),
  };
  return (
    <FormDialog
      title={`Change permissions of ${user.name}`}
      description="Each permission gives an operator or administrator full control of every guest that runs an agent."
      onSubmit={() => api("user_update", { user: user.id, body })}
    >
      <CheckboxGroup label="Permissions" choices={PERMISSIONS} {...bind("chosen")} />
    </FormDialog>
  );
}
