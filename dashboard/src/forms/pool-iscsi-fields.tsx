import type { Iscsi } from "~/api/generated/schema";
import { FieldRow } from "~/ui/Field";
import { ListField, TextField } from "~/ui/text-fields";
import { type FormState, orEmpty } from "~/ui/use-form";

export function IscsiFields({ bind, values }: FormState<Iscsi>) {
  return (
    <>
      <TextField label="Portal" placeholder="192.0.2.30:3260" {...bind("portal")} />
      <ListField
        label="Multipath addresses"
        optional
        hint="ADDRESS, or ADDRESS/IQN for a port with its own name. Hosts also use advertised ports."
        {...bind("portals")}
        value={values.portals ?? []}
      />
      <TextField label="Target IQN" {...bind("target")} />
      <FieldRow>
        <TextField label="CHAP user" optional {...orEmpty(bind("user"))} />
        <TextField
          label="CHAP secret"
          optional
          type="password"
          autoComplete="new-password"
          {...orEmpty(bind("secret"))}
        />
      </FieldRow>
      <FieldRow>
        <TextField
          label="Mutual CHAP user"
          optional
          hint="The target must then authenticate itself too."
          {...orEmpty(bind("mutual_user"))}
        />
        <TextField
          label="Mutual CHAP secret"
          optional
          type="password"
          autoComplete="new-password"
          {...orEmpty(bind("mutual_secret"))}
        />
      </FieldRow>
    </>
  );
}
