import { useState } from "react";
import { api } from "~/api/client";
import type { Vm } from "~/api/generated/schema";
import { Form } from "~/components/Form";
import { FormDialog } from "~/components/FormDialog";
import { TextFileField } from "~/components/file-fields";
import { Button } from "~/ui/Button";
import { closeDialog, Dialog } from "~/ui/Dialog";
import { CheckboxGroup } from "~/ui/choice-fields";
import { NewPasswordField, TextArea, TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";
import { privateKeyWarning } from "./cloud-init-fields";

export function GuestPasswordForm({ vm }: { vm: Vm }) {
  const { values, bind } = useForm({ account: "", password: "" });
  return (
    <FormDialog
      title={`Set a password in ${vm.name}`}
      submit="Set password"
      onSubmit={() => api("vm_password_set", { vm: vm.id, body: values })}
    >
      <TextField label="Account" hint="Such as root or Administrator." {...bind("account")} />
      <NewPasswordField label="New password" {...bind("password")} />
    </FormDialog>
  );
}

/** Asks for the account, then edits its keys. */
export function GuestSshKeyForm({ vm }: { vm: Vm }) {
  const [account, setAccount] = useState("");
  const [keys, setKeys] = useState<string[]>();
  if (keys) return <KeyEditor {...{ vm, account, keys }} />;
  return (
    <Dialog title={`SSH keys in ${vm.name}`}>
      <Form
        submit="Next"
        secondary={<Button onClick={closeDialog}>Cancel</Button>}
        onSubmit={async () => setKeys((await api("vm_ssh_keys_get", { vm: vm.id, account })).keys)}
      >
        <TextField label="Account" value={account} onChange={setAccount} />
      </Form>
    </Dialog>
  );
}

function KeyEditor({ vm, account, keys }: { vm: Vm; account: string; keys: string[] }) {
  const { values, bind } = useForm({ added: "", remove: [] as string[] });
  const add = values.added.trim() ? [values.added] : [];
  const choices = keys.map((key) => ({ value: key, label: key.replace(/AAAA\S+(\S{12})/, "…$1") }));
  return (
    <FormDialog
      title={`SSH keys of ${account}`}
      whyNot={privateKeyWarning({ sshKeys: values.added })}
      onSubmit={() =>
        api("vm_ssh_keys_update", { vm: vm.id, account, body: { add, remove: values.remove } })
      }
    >
      <CheckboxGroup label="Keys to remove" choices={choices} {...bind("remove")} />
      <TextArea label="Keys to add" hint="One public key per line." optional {...bind("added")} />
      <TextFileField label="Load keys from a file" {...bind("added")} />
    </FormDialog>
  );
}
