// The static addresses of a VM's first NIC, for cloud-init and Windows.

import type { CloudInitInterface } from "~/api/generated/schema";
import { FieldRow } from "~/ui/Field";
import { TextField } from "~/ui/text-fields";
import type { Binding } from "~/ui/use-form";

/** Omits empty values, and a gateway whose address was removed. */
export function interfaceRequest(draft: CloudInitInterface): CloudInitInterface {
  const given = (text?: string | null) => text?.trim() || undefined;
  const [address, ipv6_address] = [given(draft.address), given(draft.ipv6_address)];
  return {
    address,
    gateway: address && given(draft.gateway),
    ipv6_address,
    ipv6_gateway: ipv6_address && given(draft.ipv6_gateway),
  };
}

export function AddressFields({
  hint,
  value,
  onChange,
}: { hint: string } & Binding<CloudInitInterface>) {
  const bind = (key: keyof CloudInitInterface) => ({
    value: value[key] ?? "",
    onChange: (text: string) => onChange({ ...value, [key]: text }),
  });
  return (
    <>
      <FieldRow>
        <TextField
          label="IP address"
          placeholder="DHCP"
          hint={hint}
          optional
          {...bind("address")}
        />
        {value.address && <TextField label="Gateway" optional {...bind("gateway")} />}
      </FieldRow>
      <FieldRow>
        <TextField
          label="IPv6 address"
          placeholder="2001:db8::10/64"
          optional
          {...bind("ipv6_address")}
        />
        {value.ipv6_address && (
          <TextField label="IPv6 gateway" optional {...bind("ipv6_gateway")} />
        )}
      </FieldRow>
    </>
  );
}

export const describeInterface = (settings?: CloudInitInterface) =>
  [settings?.address ?? "DHCP", settings?.ipv6_address].filter(Boolean).join(" and ");
