import { KeyRoundIcon, ShieldIcon, SmartphoneIcon, TerminalIcon, UsersIcon } from "lucide-react";
import { api } from "~/api/client";
import type { User } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { ObjectList } from "~/components/ObjectList";
import { Page } from "~/components/Page";
import { type Action, CreateButton } from "~/components/actions";
import { createdColumn, menuColumn, nameColumn, textColumn } from "~/components/columns";
import { ROLE_LABELS } from "~/format/labels";
import { humanize } from "~/format/text";
import { PasswordResetForm } from "~/forms/password-change";
import { renameAction } from "~/forms/rename";
import { UserCreateForm, UserPermissionsForm, UserRoleForm } from "~/forms/user-edit";
import { grantAction } from "~/pages/access/grants";
import { SectionTabs } from "~/shell/SectionTabs";
import type { Column } from "~/ui/Table";

const columns: Column<User>[] = [
  nameColumn,
  textColumn("Role", ({ role }) => ROLE_LABELS[role]),
  textColumn("Permissions", ({ permissions = [] }) => permissions.map(humanize).join(", ")),
  textColumn("Sign-in", ({ external, totp }) =>
    external ? `Provider ${external.provider}` : totp ? "Password and TOTP" : "Password",
  ),
  createdColumn,
  menuColumn(userActions, "user"),
];

export function UsersPage() {
  return (
    <Page
      title="Users"
      description="Accounts and their roles."
      actions={
        <CreateButton label="Create user" operation="user_create" dialog={<UserCreateForm />} />
      }
    >
      <SectionTabs current="Users" />
      <ObjectList
        noun="user"
        icon={UsersIcon}
        query={useApi("user_list")}
        columns={columns}
        empty="Give each person an account of their own."
      />
    </Page>
  );
}

function userActions(user: User): Action[] {
  return [
    {
      label: "Change role",
      icon: ShieldIcon,
      operation: "user_update",
      dialog: <UserRoleForm user={user} />,
    },
    grantAction({ subject_kind: "user", subject: user.id }),
    {
      label: "Change permissions",
      icon: TerminalIcon,
      // No `operation`: `user_update` is reported as unavailable for the last administrator, but
      // that concerns only the role.
      dialog: <UserPermissionsForm user={user} />,
    },
    {
      ...renameAction("user_update", {
        name: user.name,
        description: "The user signs in with the new name. Sessions, tokens and grants stay valid.",
        save: (name) => api("user_update", { user: user.id, body: { name } }),
      }),
      whyNot: user.external ? "The identity provider names this user." : undefined,
    },
    {
      label: "Reset password",
      icon: KeyRoundIcon,
      operation: "user_password_reset",
      dialog: <PasswordResetForm user={user} />,
    },
    {
      ...destructiveAction({
        verb: "Reset TOTP",
        name: `of ${user.name}`,
        icon: SmartphoneIcon,
        operation: "user_totp_reset",
        losses: [`The TOTP key and recovery codes of ${user.name}`],
        onSubmit: () => api("user_totp_reset", { user: user.id }),
      }),
      whyNot: user.totp ? undefined : "The user has not turned on TOTP.",
    },
    destructiveAction({
      name: user.name,
      operation: "user_delete",
      losses: [`The account ${user.name}, with its sessions and API tokens`],
      onSubmit: () => api("user_delete", { user: user.id }),
    }),
  ];
}
