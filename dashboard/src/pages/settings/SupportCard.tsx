import { DownloadIcon } from "lucide-react";
import { apiResponse } from "~/api/client";
import { downloadResponse } from "~/api/transfer";
import { FormDialog } from "~/components/FormDialog";
import { ActionButton } from "~/components/actions";
import { Card, Properties } from "~/ui/Card";

export function SupportCard() {
  return (
    <Card
      title="Support bundle"
      description="What a bug report needs, from every host that can be reached."
      actions={
        <ActionButton
          label="Download bundle"
          icon={DownloadIcon}
          operation="support_bundle_get"
          dialog={<BundleForm />}
        />
      }
    >
      <Properties
        values={{
          Included: "Logs, kernel crashes, disk health, configuration and recent events",
          "Not included": "Passwords, keys, tokens, notes and guest data",
        }}
      />
    </Card>
  );
}

function BundleForm() {
  const fileName = `support-${new Date().toISOString().slice(0, 10)}.tar`;
  return (
    <FormDialog
      title="Download support bundle"
      submit="Download"
      onSubmit={() => downloadResponse(apiResponse("support_bundle_get"), fileName)}
    >
      <p>
        The bundle has names, addresses and serial numbers, so review it before you share it. Its
        file <code>missing.txt</code> lists the hosts that did not answer within 30 seconds.
      </p>
    </FormDialog>
  );
}
