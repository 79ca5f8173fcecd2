import { useState } from "react";
import { vmSubject } from "~/api/availability";
import { api } from "~/api/client";
import type { Vm } from "~/api/generated/schema";
import { useMerge } from "~/api/merge";
import { destructiveAction } from "~/components/ConfirmDialog";
import { FormDialog } from "~/components/FormDialog";
import { ActionButton } from "~/components/actions";
import { describeInterface } from "~/forms/address-fields";
import {
  cloudInitDraft,
  CloudInitFields,
  cloudInitRequest,
  privateKeyWarning,
} from "~/forms/cloud-init-fields";
import { Card, Properties } from "~/ui/Card";
import { Checkbox } from "~/ui/choice-fields";
import { EmptyLine } from "~/ui/placeholders";
import { useForm } from "~/ui/use-form";

export function CloudInitCard({ vm }: { vm: Vm }) {
  const settings = vm.cloud_init;
  const subject = vmSubject(vm);
  const remove = destructiveAction({
    verb: "Remove",
    name: "cloud-init settings",
    operation: "vm_cloud_init_delete",
    losses: [`The cloud-init settings and the user data of ${vm.name}`],
    onSubmit: () => api("vm_cloud_init_delete", { vm: vm.id }),
  });
  return (
    <Card
      title="cloud-init"
      actions={
        <>
          <ActionButton
            label="Configure"
            operation="vm_cloud_init_set"
            can={settings ? undefined : "update"}
            subject={subject}
            dialog={<CloudInitForm vm={vm} />}
          />
          {settings && <ActionButton {...remove} can="update" subject={subject} />}
        </>
      }
    >
      {settings ? (
        <Properties
          values={{
            "Host name": settings.hostname,
            "IP addresses": vm.nics
              .map((_, index) => describeInterface(settings.interfaces[index]))
              .join(", "),
            "DNS servers": settings.dns_servers.join(", "),
            "SSH keys": settings.ssh_keys.length,
            "User data": settings.has_user_data ? "Set" : "None",
            "Instance ID": <code>{settings.instance_id}</code>,
          }}
        />
      ) : (
        <EmptyLine>This VM does not use cloud-init.</EmptyLine>
      )}
    </Card>
  );
}

function CloudInitForm({ vm }: { vm: Vm }) {
  const form = useForm(cloudInitDraft(vm.cloud_init));
  const [removeUserData, setRemoveUserData] = useState(false);
  const hasUserData = vm.cloud_init?.has_user_data;
  const body = cloudInitRequest(form.values, vm.cloud_init);
  if (removeUserData) body.user_data ??= "";
  const merged = useMerge(
    body,
    vm.cloud_init,
    async () => (await api("vm_get", { vm: vm.id })).cloud_init,
  );
  return (
    <FormDialog
      wide
      title={`Configure cloud-init of ${vm.name}`}
      description="At its next start, the guest applies all settings again, reruns the user data and generates new SSH host keys."
      whyNot={privateKeyWarning(form.values)}
      onSubmit={async () => api("vm_cloud_init_set", { vm: vm.id, body: await merged() })}
    >
      <CloudInitFields
        form={form}
        userDataHint={
          hasUserData
            ? "Leave empty to keep the current user data, which is never shown."
            : "A #cloud-config document or a script. It is never shown again."
        }
      />
      {hasUserData && (
        <Checkbox
          label="Remove the current user data"
          value={removeUserData}
          onChange={setRemoveUserData}
        />
      )}
    </FormDialog>
  );
}
