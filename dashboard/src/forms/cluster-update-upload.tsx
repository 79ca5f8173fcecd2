import { useState } from "react";
import { uploadFile } from "~/api/transfer";
import { FormDialog } from "~/components/FormDialog";
import { formatBytes } from "~/format/units";
import { DropZone } from "~/ui/DropZone";
import { ProgressBar } from "~/ui/Meter";
import { whilePageIsOpen } from "~/ui/unload-guard";

export function ClusterUpdateUploadForm() {
  const [file, setFile] = useState<File>();
  const [progress, setProgress] = useState<number>();

  async function send() {
    if (!file) return;
    const upload = uploadFile("cluster_update_upload", {}, file, { onProgress: setProgress });
    await whilePageIsOpen(upload).finally(() => setProgress(undefined));
  }

  return (
    <FormDialog
      title="Upload system image"
      description="Every host fetches and verifies the image. Nothing is installed yet."
      submit="Upload"
      whyNot={file ? undefined : "Choose a file first."}
      onSubmit={send}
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
