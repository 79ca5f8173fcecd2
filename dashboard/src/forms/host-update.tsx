import { useState } from "react";
import { api } from "~/api/client";
import type { Host } from "~/api/generated/schema";
import { uploadFile } from "~/api/transfer";
import { FormDialog } from "~/components/FormDialog";
import { type Action, ActionButton } from "~/components/actions";
import { formatBytes } from "~/format/units";
import { InfoDialog, openDialog } from "~/ui/Dialog";
import { DropZone } from "~/ui/DropZone";
import { ProgressBar } from "~/ui/Meter";
import { Notice } from "~/ui/Notice";
import { whilePageIsOpen } from "~/ui/unload-guard";
import { HostPowerForm } from "./host-power";

export function HostUpdateForm({ host }: { host: Host }) {
  const [file, setFile] = useState<File>();
  const [progress, setProgress] = useState<number>();

  async function stage() {
    if (!file) return;
    const upload = uploadFile("host_update", { host: host.id }, file, { onProgress: setProgress });
    const { next } = await whilePageIsOpen(upload).finally(() => setProgress(undefined));
    const boot = await api("host_boot_get", { host: host.id }).catch(() => undefined);
    // Without the boot status, the staged update can still start with a reboot.
    const live = boot?.staged && boot.platform && !boot.reboot_reason;
    openDialog(
      <InfoDialog
        title="Update staged"
        actions={
          <>
            <ActionButton
              label="Reboot…"
              variant={live ? undefined : "primary"}
              dialog={<HostPowerForm host={host} action="reboot" />}
            />
            {live && <ActionButton variant="primary" {...activateAction(host)} />}
          </>
        }
      >
        <Notice tone="success" title={`${host.name} starts version ${next} at its next boot.`}>
          The host rolls back if the new version does not become healthy.
          {boot?.reboot_reason && ` It needs a reboot because ${boot.reboot_reason}.`}
        </Notice>
      </InfoDialog>,
    );
  }

  return (
    <FormDialog
      title={`Update ${host.name}`}
      description={`The update is installed beside version ${host.version}. VMs keep running.`}
      submit="Stage update"
      whyNot={file ? undefined : "Choose a file first."}
      onSubmit={stage}
    >
      <DropZone
        label={file?.name ?? "Drop a file here, or browse"}
        hint={file ? formatBytes(file.size) : "The release's limiquantix.efi"}
        onFile={setFile}
      />
      {progress !== undefined && <ProgressBar label="Upload" percent={100 * progress} />}
    </FormDialog>
  );
}

export function activateAction({ id, name }: Host): Action {
  return {
    label: "Activate live…",
    operation: "host_update_activate",
    dialog: (
      <FormDialog
        title={`Activate the update on ${name}`}
        submit="Activate"
        onSubmit={() => api("host_update_activate", { host: id })}
      >
        <p>
          The host restarts its daemon, which interrupts consoles and transfers. VMs keep running,
          and are live-upgraded once the new version is healthy.
        </p>
      </FormDialog>
    ),
  };
}
