// The Windows settings of a template deployment.

import type { CloudInitInterface, WindowsCustomization } from "~/api/generated/schema";
import { TimeZoneField } from "~/components/TimeZoneField";
import { FieldRow } from "~/ui/Field";
import { ListField, TextField } from "~/ui/text-fields";
import type { FormState } from "~/ui/use-form";
import { AddressFields, interfaceRequest } from "./address-fields";

export const windowsDraft = () => ({
  computerName: "",
  password: "",
  timeZone: Intl.DateTimeFormat().resolvedOptions().timeZone,
  locale: "en-US",
  productKey: "",
  firstNic: {} as CloudInitInterface,
  dnsServers: [] as string[],
  dnsSearch: [] as string[],
  domain: "",
  domainUser: "",
  domainPassword: "",
  organizationalUnit: "",
});

type WindowsDraft = ReturnType<typeof windowsDraft>;

const given = (text: string) => text.trim() || undefined;

export function windowsRequest(draft: WindowsDraft): WindowsCustomization {
  const nic = interfaceRequest(draft.firstNic);
  const domain = given(draft.domain);
  return {
    computer_name: given(draft.computerName),
    administrator_password: draft.password,
    interfaces: nic.address || nic.ipv6_address ? [nic] : [],
    dns_servers: draft.dnsServers,
    dns_search: draft.dnsSearch,
    locale: given(draft.locale),
    product_key: given(draft.productKey),
    domain: domain
      ? {
          name: domain,
          user: draft.domainUser.trim(),
          password: draft.domainPassword,
          organizational_unit: given(draft.organizationalUnit),
        }
      : undefined,
  };
}

export function WindowsFields({ form, count }: { form: FormState<WindowsDraft>; count: number }) {
  const { values, bind } = form;
  return (
    <>
      <FieldRow>
        <TextField
          label="Computer name"
          placeholder="The VM's name"
          hint={
            count > 1 ? "At most 15 characters with the VM's number." : "At most 15 characters."
          }
          optional
          {...bind("computerName")}
        />
        <TextField
          label="Administrator password"
          type="password"
          autoComplete="new-password"
          hint="It is never shown again."
          {...bind("password")}
        />
      </FieldRow>
      <FieldRow>
        <TimeZoneField none="As in the template" {...bind("timeZone")} />
        <TextField label="Locale" optional {...bind("locale")} />
      </FieldRow>
      <TextField label="Product key" autoComplete="off" optional {...bind("productKey")} />
      <AddressFields
        hint={`Such as 192.0.2.10/24.${count > 1 ? " Counts up for each VM." : ""}`}
        {...bind("firstNic")}
      />
      <FieldRow>
        <ListField label="DNS servers" optional {...bind("dnsServers")} />
        <ListField label="Search domains" optional {...bind("dnsSearch")} />
      </FieldRow>
      <TextField label="Domain to join" placeholder="example.org" optional {...bind("domain")} />
      {values.domain && (
        <>
          <FieldRow>
            <TextField label="Domain user" autoComplete="off" {...bind("domainUser")} />
            <TextField
              label="Domain password"
              type="password"
              autoComplete="new-password"
              {...bind("domainPassword")}
            />
          </FieldRow>
          <TextField
            label="Organizational unit"
            placeholder="OU=Servers,DC=example,DC=org"
            optional
            {...bind("organizationalUnit")}
          />
        </>
      )}
    </>
  );
}
