import { api } from "~/api/client";
import type { IdentityProvider, LdapSettings, OidcSettings } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { PartlySaved } from "~/api/steps";
import { FormDialog } from "~/components/FormDialog";
import { CertificateField } from "~/components/file-fields";
import { NameField } from "~/forms/checked-fields";
import { redirectUri } from "~/pages/sign-in/oidc";
import { CopyField } from "~/ui/CopyField";
import { FieldRow } from "~/ui/Field";
import { Checkbox, SelectField } from "~/ui/choice-fields";
import { NumberField } from "~/ui/number-fields";
import { ListField, TextArea, TextField } from "~/ui/text-fields";
import { type FormState, orEmpty, useForm } from "~/ui/use-form";

const TYPES = { oidc: "OpenID Connect", ldap: "LDAP", ad: "Active Directory" };

const LDAP_DEFAULTS = {
  user_filter: "(uid={username})",
  id_attribute: "entryUUID",
  filter: "(member={dn})",
};
const ACTIVE_DIRECTORY_DEFAULTS = {
  user_filter:
    "(&(objectCategory=person)(|(sAMAccountName={username})(userPrincipalName={username})))",
  id_attribute: "objectGUID",
  // This matching rule also finds nested groups.
  filter: "(member:1.2.840.113556.1.4.1941:={dn})",
};

/** LDAP settings with the group search flattened. An empty `base` means no search. */
type LdapValues = Omit<LdapSettings, "group_search"> & NonNullable<LdapSettings["group_search"]>;

/** Creates an identity provider, or edits `provider`. */
export function IdentityProviderForm({ provider }: { provider?: IdentityProvider }) {
  const saved = provider?.settings;
  const savedOidc = saved && "oidc" in saved ? saved.oidc : undefined;
  const savedLdap = saved && "ldap" in saved ? saved.ldap : undefined;
  const { values, changes, bind } = useForm({
    name: provider?.name ?? "",
    type: (savedLdap ? "ldap" : "oidc") as keyof typeof TYPES,
    secret: "",
    device_secret: "",
    claims: claimLines(savedOidc?.required_claims),
    ca_certificate: provider?.ca_certificate ?? "",
    max_token_days: provider?.max_token_days ?? 30,
    disabled: provider?.disabled ?? false,
    skip_user_info: provider?.skip_user_info ?? false,
  });
  const oidc = useForm<OidcSettings>(savedOidc ?? { issuer: "", client_id: "" });
  const ldap = useForm<LdapValues>({
    urls: [],
    user_base: "",
    base: "",
    ...(values.type === "ad" ? ACTIVE_DIRECTORY_DEFAULTS : LDAP_DEFAULTS),
    ...savedLdap,
    ...savedLdap?.group_search,
  });
  const isOidc = values.type === "oidc";
  const hasDeviceClient = isOidc && !!oidc.values.device_client_id;

  const { base, filter, name_attribute, ...directory } = ldap.values;
  const group_search = base ? { base, filter, name_attribute } : undefined;
  const isAnonymous = !isOidc && !directory.bind_dn;
  const body = {
    name: values.name,
    settings: isOidc
      ? { oidc: { ...oidc.values, required_claims: parseClaims(values.claims) } }
      : { ldap: { ...directory, group_search } },
    // An omitted secret is kept, and an empty secret is removed.
    secret: values.secret || (isAnonymous ? "" : undefined),
    device_secret: (hasDeviceClient && values.device_secret) || undefined,
    ca_certificate: values.ca_certificate || undefined,
    max_token_days: values.max_token_days,
    disabled: values.disabled,
  };
  const merged = useMerge(body, provider, ({ id }) =>
    api("identity_provider_get", { provider: id }),
  );

  async function save() {
    const stored = provider
      ? await api("identity_provider_update", { provider: provider.id, body: await merged() })
      : await api("identity_provider_create", { body });
    const { skip_user_info } = changes;
    if (isOidc && skip_user_info !== undefined && skip_user_info !== !!stored.skip_user_info) {
      await api("identity_provider_options_set", {
        provider: stored.id,
        body: { skip_user_info },
      }).catch((error: unknown) => {
        throw new PartlySaved([`provider ${stored.name}`], ["Skip UserInfo"], error);
      });
    }
  }

  return (
    <FormDialog
      wide
      title={provider ? `Edit ${provider.name}` : "Add identity provider"}
      submit={provider ? "Save" : "Add"}
      onSubmit={save}
    >
      {!provider && (
        <FieldRow>
          <NameField placeholder="corp" maxLength={20} {...bind("name")} />
          <SelectField label="Type" choices={TYPES} {...bind("type")} />
        </FieldRow>
      )}
      {isOidc ? <OidcFields form={oidc} name={values.name} /> : <LdapFields form={ldap} />}
      <TextField
        label={isOidc ? "Client secret" : "Bind password"}
        type="password"
        autoComplete="new-password"
        optional
        hint={provider?.has_secret && "Leave empty to keep the stored secret."}
        {...bind("secret")}
      />
      {hasDeviceClient && (
        <TextField
          label="Client secret for lqx"
          type="password"
          autoComplete="new-password"
          optional
          hint={
            provider?.has_device_secret
              ? "Leave empty to keep the stored secret."
              : "Leave empty for a public client."
          }
          {...bind("device_secret")}
        />
      )}
      {isOidc && (
        <TextArea
          label="Required claims"
          optional
          rows={2}
          placeholder="hd=example.org"
          hint="One CLAIM=VALUE per line. Only users with one of the values of each claim can sign in."
          {...bind("claims")}
        />
      )}
      {isOidc && (
        <Checkbox
          label="Skip UserInfo"
          hint="Takes all claims from the ID token."
          {...bind("skip_user_info")}
        />
      )}
      <CertificateField
        label="CA certificate"
        optional
        hint="PEM certificates to trust instead of the public CAs."
        {...bind("ca_certificate")}
      />
      <NumberField
        label="Longest API token lifetime (days)"
        hint="A user who is removed at the provider keeps their tokens this long. 0 forbids tokens."
        min={0}
        max={3650}
        {...bind("max_token_days")}
      />
      {provider && (
        <Checkbox
          label="Disabled"
          hint="Refuses sign-ins, and revokes the sessions and API tokens of the provider's users."
          {...bind("disabled")}
        />
      )}
    </FormDialog>
  );
}

const claimLines = (claims: OidcSettings["required_claims"] = {}) =>
  Object.entries(claims)
    .flatMap(([name, values]) => values.map((value) => `${name}=${value}`))
    .join("\n");

/** A line without a value gives a claim without values, which the API refuses. */
function parseClaims(text: string) {
  const claims = new Map<string, string[]>();
  for (const line of text.split("\n").filter((it) => it.trim())) {
    const [name = "", value] = line.split(/=(.*)/).map((part) => part.trim());
    claims.set(name, [...(claims.get(name) ?? []), ...(value ? [value] : [])]);
  }
  return Object.fromEntries(claims);
}

function OidcFields({ form: { bind }, name }: { form: FormState<OidcSettings>; name: string }) {
  return (
    <>
      {name && <CopyField label="Redirect URI to register" value={redirectUri(name)} />}
      <TextField label="Issuer URL" type="url" {...bind("issuer")} />
      <FieldRow>
        <TextField label="Client ID" {...bind("client_id")} />
        <TextField label="Client ID for lqx" optional {...orEmpty(bind("device_client_id"))} />
      </FieldRow>
      <ListField
        label="Scopes"
        optional
        hint="In addition to openid and profile."
        {...bind("scopes")}
      />
      <FieldRow>
        <TextField
          label="Username claim"
          optional
          placeholder="preferred_username"
          {...orEmpty(bind("username_claim"))}
        />
        <TextField
          label="Groups claim"
          optional
          placeholder="groups"
          {...orEmpty(bind("groups_claim"))}
        />
      </FieldRow>
    </>
  );
}

function LdapFields({ form: { values, bind } }: { form: FormState<LdapValues> }) {
  return (
    <>
      <ListField
        label="Server URLs"
        placeholder="ldaps://dc1.example.org"
        hint="Replicas are tried in order. An ldap:// URL requires StartTLS."
        {...bind("urls")}
      />
      <TextField label="User base DN" {...bind("user_base")} />
      <FieldRow>
        <TextField label="User filter" {...bind("user_filter")} />
        <TextField label="ID attribute" {...bind("id_attribute")} />
      </FieldRow>
      <TextField
        label="Group base DN"
        optional
        hint="Without a group search, groups come from the user's entry."
        {...bind("base")}
      />
      {values.base && (
        <FieldRow>
          <TextField label="Group filter" {...bind("filter")} />
          <TextField
            label="Group name attribute"
            optional
            placeholder="The group's DN"
            {...orEmpty(bind("name_attribute"))}
          />
        </FieldRow>
      )}
      <TextField label="Bind DN" optional {...orEmpty(bind("bind_dn"))} />
    </>
  );
}
