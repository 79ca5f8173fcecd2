import { navigate } from "wouter/use-browser-location";
import { api } from "~/api/client";
import type { Template, TemplateDeploy, VmMade } from "~/api/generated/schema";
import { useBounds } from "~/api/settings";
import { useProposedPool } from "~/api/storage";
import { finishTasks } from "~/api/tasks";
import { FormDialog } from "~/components/FormDialog";
import { chosenPool, PoolField } from "~/components/PoolField";
import { HostField, NetworkField } from "~/components/object-fields";
import { track } from "~/components/track";
import { withQuotes } from "~/format/text";
import { NameField } from "~/forms/checked-fields";
import { paths } from "~/paths";
import { closeDialog } from "~/ui/Dialog";
import { FieldRow } from "~/ui/Field";
import { Checkbox } from "~/ui/choice-fields";
import { NumberField, SizeField } from "~/ui/number-fields";
import { whilePageIsOpen } from "~/ui/unload-guard";
import { useForm } from "~/ui/use-form";
import {
  cloudInitDraft,
  CloudInitFields,
  cloudInitRequest,
  privateKeyWarning,
} from "./cloud-init-fields";
import { windowsDraft, WindowsFields, windowsRequest } from "./windows-fields";

export function TemplateDeployForm({ template }: { template: Template }) {
  const bounds = useBounds();
  const [disk] = template.disks;
  const isWindows = template.os.startsWith("windows");
  const { values, changes, bind, set } = useForm({
    name: "",
    count: 1,
    vcpus: template.vcpus,
    memory: template.memory,
    diskSize: disk?.size ?? 0,
    // One for each of the template's NICs. An empty string keeps its network.
    networks: template.networks.length > 0 ? template.networks.map(() => "") : [""],
    pool: useProposedPool(),
    host: "",
    full: false,
    answerFile: isWindows,
    cloudInit: !isWindows,
    start: true,
  });
  const cloudInit = useForm(cloudInitDraft());
  const windows = useForm(windowsDraft());
  const usesCloudInit = values.cloudInit && !values.answerFile;
  const { name, count, networks } = values;
  const title = `Deploy ${template.name}`;

  async function deploy() {
    const body: TemplateDeploy = {
      name,
      count,
      ...chosenPool(values.pool),
      host: values.host || undefined,
      clone: values.full ? "full" : undefined,
      disk_size: changes.diskSize,
      cloud_init: usesCloudInit ? cloudInitRequest(cloudInit.values) : undefined,
      windows: values.answerFile ? windowsRequest(windows.values) : undefined,
      settings: {
        vcpus: values.vcpus,
        memory: values.memory,
        time_zone: (values.answerFile && windows.values.timeZone) || undefined,
        nics: networks.some(Boolean)
          ? networks.map((it, nic) => ({ network: it || (template.networks[nic] ?? "") }))
          : undefined,
      },
    };
    const { vms } = await api("template_deploy", { template: template.id, body });
    closeDialog();
    navigate(paths.search(paths.vms, name));
    const ready = Promise.all(vms.map((made) => finish(made, values.start)));
    const warning = vms[0]?.warnings[0];
    void track(warning ? `${title} (${withQuotes(warning)})` : title, whilePageIsOpen(ready));
  }

  return (
    <FormDialog
      wide
      title={title}
      submit="Deploy"
      whyNot={usesCloudInit ? privateKeyWarning(cloudInit.values) : undefined}
      onSubmit={deploy}
    >
      <FieldRow>
        <NameField
          hint={name && count > 1 && `Creates ${name}-1 to ${name}-${count}.`}
          {...bind("name")}
        />
        <NumberField label="Number of VMs" max={100} {...bind("count")} />
      </FieldRow>
      <FieldRow>
        <NumberField label="vCPUs" {...bounds("vcpus")} {...bind("vcpus")} />
        <SizeField label="Memory" {...bounds("memory")} {...bind("memory")} />
      </FieldRow>
      <FieldRow>
        {disk && <SizeField label="Disk size" min={disk.size} {...bind("diskSize")} />}
        <div className="stack">
          {networks.map((network, nic) => (
            <NetworkField
              key={nic}
              label={networks.length > 1 ? `Network of adapter ${nic + 1}` : "Network"}
              project={template.shared ? undefined : template.project}
              none={template.networks.length > 0 ? "As in the template" : "None"}
              value={network}
              onChange={(next) => set({ networks: networks.with(nic, next) })}
            />
          ))}
        </div>
      </FieldRow>
      <FieldRow>
        <PoolField host={values.host} {...bind("pool")} />
        <HostField {...bind("host")} />
      </FieldRow>
      <Checkbox
        label="Full clone"
        hint="Copies the disks. By default, each VM stores only its changes."
        {...bind("full")}
      />
      <Checkbox label="Power on" {...bind("start")} />
      {isWindows && (
        <Checkbox
          label="Configure Windows with an answer file"
          hint="The template must have been generalized with Sysprep."
          {...bind("answerFile")}
        />
      )}
      {values.answerFile ? (
        <WindowsFields form={windows} count={count} />
      ) : (
        <Checkbox label="Configure the guest with cloud-init" {...bind("cloudInit")} />
      )}
      {usesCloudInit && (
        <CloudInitFields
          form={cloudInit}
          userDataHint="A #cloud-config document or a script. It is never shown again."
          addressHint={count > 1 ? "Such as 192.0.2.10/24. Counts up for each VM." : undefined}
        />
      )}
    </FormDialog>
  );
}

async function finish(made: VmMade, start: boolean) {
  await finishTasks(made);
  if (start) await finishTasks(api("vm_start", { vm: made.vm.id }));
}
