// The cloud-init settings that deploying a template and editing a VM share.

import type { CloudInit, CloudInitInterface } from "~/api/generated/schema";
import { TextFileField } from "~/components/file-fields";
import { FieldRow } from "~/ui/Field";
import { ListField, TextArea, TextField } from "~/ui/text-fields";
import type { FormState } from "~/ui/use-form";
import { AddressFields, interfaceRequest } from "./address-fields";

export interface CloudInitDraft {
  hostname: string;
  sshKeys: string;
  userData: string;
  firstNic: CloudInitInterface;
  dnsServers: string[];
  dnsSearch: string[];
}

export const cloudInitDraft = (current?: CloudInit | null): CloudInitDraft => ({
  hostname: current?.hostname ?? "",
  sshKeys: current?.ssh_keys?.join("\n") ?? "",
  userData: "",
  firstNic: current?.interfaces?.[0] ?? {},
  dnsServers: current?.dns_servers ?? [],
  dnsSearch: current?.dns_search ?? [],
});

/** The form edits the first NIC. Other NICs keep their `current` settings. */
export function cloudInitRequest(draft: CloudInitDraft, current?: CloudInit | null): CloudInit {
  return {
    hostname: draft.hostname.trim() || undefined,
    ssh_keys: draft.sshKeys.trim() ? [draft.sshKeys] : [],
    user_data: draft.userData || undefined,
    interfaces: [interfaceRequest(draft.firstNic), ...(current?.interfaces?.slice(1) ?? [])],
    dns_servers: draft.dnsServers,
    dns_search: draft.dnsSearch,
  };
}

/** A reason not to send the form, so that a private key never leaves the browser. */
export const privateKeyWarning = ({ sshKeys }: Pick<CloudInitDraft, "sshKeys">) =>
  /PRIVATE KEY-|PuTTY-User-Key-File/.test(sshKeys)
    ? "This is a private key. Use the public key, which is usually in a .pub file."
    : undefined;

interface CloudInitFieldsProps {
  form: FormState<CloudInitDraft>;
  userDataHint: string;
  addressHint?: string;
}

export function CloudInitFields({ form, userDataHint, addressHint }: CloudInitFieldsProps) {
  const { values, bind } = form;
  return (
    <>
      <TextField label="Host name" placeholder="The VM's name" optional {...bind("hostname")} />
      <TextArea
        label="SSH public keys"
        hint={privateKeyWarning(values) ?? "One key per line, for the guest's default user."}
        rows={2}
        optional
        {...bind("sshKeys")}
      />
      <TextFileField label="Load SSH keys from a file" {...bind("sshKeys")} />
      <TextArea
        label="User data"
        placeholder="#cloud-config"
        hint={userDataHint}
        optional
        {...bind("userData")}
      />
      <TextFileField label="Load user data from a file" {...bind("userData")} />
      <AddressFields
        hint={addressHint ?? "A static address of the first NIC, such as 192.0.2.10/24."}
        {...bind("firstNic")}
      />
      <FieldRow>
        <ListField label="DNS servers" optional {...bind("dnsServers")} />
        <ListField label="Search domains" optional {...bind("dnsSearch")} />
      </FieldRow>
    </>
  );
}
