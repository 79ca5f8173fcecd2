import { api } from "~/api/client";
import type { Role, TokenCreate } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import { ROLE_LABELS } from "~/format/labels";
import { NameField } from "~/forms/checked-fields";
import { CopyField } from "~/ui/CopyField";
import { InfoDialog, openDialog } from "~/ui/Dialog";
import { FieldRow } from "~/ui/Field";
import { Checkbox, SelectField } from "~/ui/choice-fields";
import { NumberField } from "~/ui/number-fields";
import { useForm } from "~/ui/use-form";

export function showSecret(title: string, secret: string) {
  openDialog(
    <InfoDialog title={title} description="Copy the token now. It is shown only once.">
      <CopyField label="Token" value={secret} />
    </InfoDialog>,
  );
}

export function TokenCreateForm() {
  const { values, bind } = useForm<TokenCreate & { role: Role; renewable: boolean }>({
    name: "",
    role: "none",
    days: 90,
    renewable: false,
  });

  async function create() {
    const { renewable, ...body } = values;
    const { id, secret } = await api("token_create", { body });
    try {
      if (renewable) await api("token_update", { token: id, body: { renewable } });
    } catch (error) {
      await api("token_delete", { token: id });
      throw error;
    }
    showSecret("API token created", secret);
  }

  return (
    <FormDialog title="Create API token" submit="Create" onSubmit={create}>
      <NameField placeholder="prometheus" {...bind("name")} />
      <FieldRow>
        <SelectField
          label="Role"
          hint="On the cluster; at most your own. For a project, grant a role to the token afterwards."
          choices={ROLE_LABELS}
          {...bind("role")}
        />
        <NumberField label="Lifetime (days)" max={3650} {...bind("days")} />
      </FieldRow>
      <Checkbox
        label="Renewable"
        hint="The token can extend its own life by rotating itself, until you revoke it."
        {...bind("renewable")}
      />
    </FormDialog>
  );
}
