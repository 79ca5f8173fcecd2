import { api } from "~/api/client";
import { FormDialog } from "~/components/FormDialog";
import { CopyField } from "~/ui/CopyField";
import { InfoDialog, openDialog } from "~/ui/Dialog";
import { FieldRow } from "~/ui/Field";
import { Checkbox } from "~/ui/choice-fields";
import { NumberField } from "~/ui/number-fields";
import { useForm } from "~/ui/use-form";

export function JoinTokenCreateForm() {
  const { values, bind } = useForm({ uses: 1, hours: 24, witness: false });

  async function create() {
    const token = await api("join_token_create", { body: values });
    openDialog(
      <InfoDialog
        wide
        title="Join token created"
        description="The token is shown only once. Run the command with the new host's address in place of MACHINE, and the setup token on its console in place of SETUP_TOKEN."
      >
        <CopyField label="Command" value={`${token.command} --setup-token SETUP_TOKEN`} />
        <CopyField label="Token" value={token.secret} />
        <CopyField label="Cluster fingerprint" value={token.fingerprint} />
      </InfoDialog>,
    );
  }

  return (
    <FormDialog
      title="Add host"
      description="Create a join token for a newly installed host. You can also join from the host's console and approve the request on this page."
      submit="Create join token"
      onSubmit={create}
    >
      <FieldRow>
        <NumberField label="Number of hosts" max={256} {...bind("uses")} />
        <NumberField label="Lifetime (hours)" max={720} {...bind("hours")} />
      </FieldRow>
      <Checkbox
        label="Witness"
        hint="A witness votes but runs no VMs. With one, two hosts have high availability on shared storage. It must join with a token, and its role cannot be changed later."
        {...bind("witness")}
      />
      {!values.witness && (
        <p>
          Once the host has joined, test it with <code>lqx cluster verify</code>.
        </p>
      )}
    </FormDialog>
  );
}
