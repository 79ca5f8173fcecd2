import { useState } from "react";
import { useOwnItems } from "~/api/access";
import type { ImageFormat } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import { track } from "~/components/track";
import { IMAGE_KIND_LABELS } from "~/format/labels";
import { toObjectName } from "~/format/text";
import { formatBytes } from "~/format/units";
import { NameField } from "~/forms/checked-fields";
import { closeDialog } from "~/ui/Dialog";
import { DropZone } from "~/ui/DropZone";
import { FieldRow } from "~/ui/Field";
import { SelectField } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";
import { suggestImageType } from "~/upload/image-type";
import { bundle } from "~/upload/tar";
import { uploadImage } from "~/upload/uploads";

export const FORMATS: Partial<Record<ImageFormat, string>> = {
  auto: "Detect from content",
  raw: "Raw",
  qcow2: "QCOW2",
  vmdk: "VMDK",
  vhdx: "VHDX",
  vhd: "VHD",
  vdi: "VDI",
};

export function ImageUploadForm({ dropped }: { dropped?: File }) {
  const [file, setFile] = useState(dropped);
  const {
    values: { name, kind, format },
    bind,
  } = useForm({ name: toObjectName(file?.name ?? ""), ...suggestImageType(file?.name ?? "") });
  const taken = useOwnItems("image_list").filter(({ phase }) => phase === "ready");

  function start() {
    if (!file) return;
    closeDialog();
    void track(
      `Upload ${name}`,
      uploadImage(file, { name, kind, format: kind === "disk" ? format : "raw" }),
    );
  }

  return (
    <FormDialog
      title="Upload image"
      description="You can keep using the dashboard during the upload."
      submit="Upload"
      whyNot={file?.size ? undefined : file ? "The file is empty." : "Choose a file first."}
      onSubmit={start}
    >
      <DropZone
        label={file?.name ?? "Drop a file here, or browse"}
        hint={file ? formatBytes(file.size) : "An ISO, disk image, OVA, kernel or initrd"}
        onFile={setFile}
        combine={bundle}
      />
      {file && (
        <>
          <NameField taken={taken} {...bind("name")} />
          <FieldRow>
            <SelectField label="Type" choices={IMAGE_KIND_LABELS} {...bind("kind")} />
            {kind === "disk" && (
              <SelectField
                label="Format"
                hint="For a flat or split VMDK, select the descriptor and all extents."
                choices={FORMATS}
                {...bind("format")}
              />
            )}
          </FieldRow>
        </>
      )}
    </FormDialog>
  );
}
