import { PencilIcon, PlugIcon } from "lucide-react";
import { api } from "~/api/client";
import type { IdentityProvider } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { ListCard } from "~/components/ListCard";
import type { Action } from "~/components/actions";
import { menuColumn, nameColumn, textColumn } from "~/components/columns";
import { track } from "~/components/track";
import { variantName } from "~/format/variants";
import { IdentityProviderForm } from "~/forms/identity-provider-edit";
import { InfoDialog, openDialog } from "~/ui/Dialog";
import type { Column } from "~/ui/Table";

const columns: Column<IdentityProvider>[] = [
  nameColumn,
  textColumn("Server", ({ settings }) =>
    "oidc" in settings
      ? settings.oidc.issuer
      : "ldap" in settings
        ? settings.ldap.urls.join(", ")
        : variantName(settings),
  ),
  textColumn("Status", ({ disabled }) => (disabled ? "Disabled" : "Enabled"), 100),
  textColumn("Users", ({ users }) => users, 80),
  menuColumn(providerActions),
];

export function IdentityProvidersCard() {
  return (
    <ListCard
      title="Identity providers"
      description="Single sign-on with OpenID Connect, LDAP or Active Directory."
      add={{
        label: "Add provider",
        operation: "identity_provider_create",
        dialog: <IdentityProviderForm />,
      }}
      query={useApi("identity_provider_list")}
      columns={columns}
      empty="Only local users can sign in."
    />
  );
}

function providerActions(provider: IdentityProvider): Action[] {
  const { id, name, users } = provider;
  return [
    {
      label: "Test connection",
      icon: PlugIcon,
      operation: "identity_provider_test",
      run: () => track(`Test ${name}`, testConnection(provider)),
    },
    {
      label: "Edit",
      icon: PencilIcon,
      operation: "identity_provider_update",
      dialog: <IdentityProviderForm provider={provider} />,
    },
    destructiveAction({
      name,
      operation: "identity_provider_delete",
      losses: [`The accounts of ${name} (${users}), with their roles, sessions and API tokens`],
      onSubmit: () => api("identity_provider_delete", { provider: id }),
    }),
  ];
}

async function testConnection({ id, name }: IdentityProvider) {
  const { checks } = await api("identity_provider_test", { provider: id });
  openDialog(
    <InfoDialog title={`${name} is reachable`}>
      <ul className="bullets">
        {checks.map((check) => (
          <li key={check}>{check}</li>
        ))}
      </ul>
    </InfoDialog>,
  );
}
