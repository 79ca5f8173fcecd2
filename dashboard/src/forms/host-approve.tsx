import { useState } from "react";
import { api } from "~/api/client";
import type { Host } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import { Properties } from "~/ui/Card";
import { TextField } from "~/ui/text-fields";

export function HostApproveForm({ host }: { host: Host }) {
  const [code, setCode] = useState("");
  return (
    <FormDialog
      title={`Approve ${host.name}`}
      description="A member receives the cluster's keys. The code proves that the request comes from your machine."
      submit="Approve"
      onSubmit={() => api("host_approve", { host: host.id, body: { code } })}
    >
      <Properties
        values={{
          Hardware: host.inventory.product,
          Version: host.version,
          Fingerprint: <code>{host.fingerprint}</code>,
        }}
      />
      <TextField
        label="Verification code"
        hint="Type it from the host's own console."
        value={code}
        onChange={setCode}
      />
    </FormDialog>
  );
}
