import { Disc3Icon, DownloadIcon } from "lucide-react";
import { useWhyNot } from "~/api/availability";
import { api } from "~/api/client";
import type { Image } from "~/api/generated/schema";
import { apiUrl } from "~/api/operations";
import { useAllowed, useApi } from "~/api/queries";
import { downloadUrl } from "~/api/transfer";
import { deleteAction } from "~/components/DeleteDialog";
import { ObjectLink } from "~/components/ObjectLink";
import { ObjectList } from "~/components/ObjectList";
import { Page } from "~/components/Page";
import { PhaseStatus } from "~/components/PhaseStatus";
import { type Action, ActionButton, CreateButton } from "~/components/actions";
import {
  createdColumn,
  menuColumn,
  nameColumn,
  phaseColumn,
  textColumn,
} from "~/components/columns";
import { moveToProjectAction, sharingAction } from "~/components/ownership";
import { IMAGE_KIND_LABELS } from "~/format/labels";
import { formatBytes } from "~/format/units";
import { importOvaAction, pullImageAction, uploadImageAction } from "~/forms/create-actions";
import { ImageUploadForm } from "~/forms/image-upload";
import { renameAction } from "~/forms/rename";
import { VmImportForm } from "~/forms/vm-import";
import { openDialog } from "~/ui/Dialog";
import { DropZone } from "~/ui/DropZone";
import type { Column } from "~/ui/Table";
import { UploadProgress } from "~/upload/UploadProgress";

const columns: Column<Image>[] = [
  { ...nameColumn, width: "30%" },
  { ...phaseColumn, cell: (image) => <PhaseStatus phase={imagePhase(image)} /> },
  textColumn(
    "Type",
    ({ kind, format }) => IMAGE_KIND_LABELS[kind] + (kind === "disk" ? ` (${format})` : ""),
  ),
  {
    header: "Size",
    width: 120,
    cell: (image) => (image.size_bytes > 0 ? formatBytes(image.size_bytes) : undefined),
    sortKey: (image) => image.size_bytes,
  },
  { header: "Host", cell: ({ host }) => <ObjectLink kind="host" id={host} /> },
  createdColumn,
  menuColumn(imageActions, "image"),
];

export function ImagesPage() {
  const images = useApi("image_list");
  const withHost = useAllowed()("host_list");
  const whyNot = useWhyNot()("image_create");
  return (
    <Page
      title="Images"
      description="Installers, disk images and appliances for new VMs."
      actions={
        <>
          <ActionButton {...pullImageAction} />
          <CreateButton {...uploadImageAction} />
        </>
      }
    >
      {!whyNot && (
        <DropZone
          label="Drop an image here"
          hint="ISO, QCOW2, VMDK, VHDX, VHD, raw or OVA"
          onFile={(file) => openDialog(<ImageUploadForm dropped={file} />)}
        />
      )}
      <UploadProgress />
      <ObjectList
        noun="image"
        icon={Disc3Icon}
        query={images}
        columns={columns.filter(({ header }) => withHost || header !== "Host")}
        empty="Upload an installer ISO or a disk image to create VMs from."
      />
    </Page>
  );
}

function imagePhase({ phase, source_url, condition }: Image) {
  if (phase !== "uploading") return phase;
  if (source_url) return "downloading";
  return condition ? "interrupted" : phase;
}

function imageActions(image: Image): Action[] {
  const { id, name, kind } = image;
  return [
    ...(kind === "ova" ? [{ ...importOvaAction, dialog: <VmImportForm imageId={id} /> }] : []),
    {
      label: "Download",
      icon: DownloadIcon,
      operation: "image_download",
      run: () => downloadUrl(apiUrl("image_download", { image: id }), name),
    },
    renameAction("image_update", {
      name,
      save: (name) => api("image_update", { image: id, body: { name } }),
    }),
    sharingAction("image", image),
    moveToProjectAction("image", image),
    deleteAction({ object: image, operation: "image_delete", input: { image: id } }),
  ];
}
