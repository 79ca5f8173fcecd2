import { api } from "~/api/client";
import { FormDialog } from "~/components/FormDialog";
import { CertificateField } from "~/components/file-fields";
import { IMAGE_KIND_LABELS } from "~/format/labels";
import { toObjectName } from "~/format/text";
import { NameField } from "~/forms/checked-fields";
import { FieldRow } from "~/ui/Field";
import { SelectField } from "~/ui/choice-fields";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";
import { suggestImageType } from "~/upload/image-type";
import { FORMATS } from "./image-upload";

type Values = ReturnType<typeof suggestImageType> &
  Record<"url" | "checksum" | "name" | "ca", string>;

export function ImagePullForm() {
  const { values, bind } = useForm<Values>(({ url = "" }) => {
    const file = URL.canParse(url) ? new URL(url).pathname.replace(/.*\//, "") : "";
    return { url, checksum: "", ca: "", name: toObjectName(file), ...suggestImageType(file) };
  });
  const { ca, kind, format, ...body } = values;
  return (
    <FormDialog
      title="Add image from URL"
      description="A host downloads the file and verifies its checksum. You can close this page meanwhile."
      submit="Download"
      onSubmit={() =>
        api("image_pull", {
          body: {
            ...body,
            kind,
            format: (kind === "disk" && format) || "raw",
            ca_certificate: ca || undefined,
          },
        })
      }
    >
      <TextField
        label="URL"
        type="url"
        hint="A web address, or nfs://SERVER/PATH."
        {...bind("url")}
      />
      <TextField
        label="Checksum"
        optional={values.url.startsWith("nfs://")}
        hint="The file's SHA-256 or SHA-512."
        {...bind("checksum")}
      />
      <NameField {...bind("name")} />
      <FieldRow>
        <SelectField label="Type" choices={IMAGE_KIND_LABELS} {...bind("kind")} />
        {kind === "disk" && <SelectField label="Format" choices={FORMATS} {...bind("format")} />}
      </FieldRow>
      <CertificateField
        label="CA certificate"
        optional
        hint="PEM, for an HTTPS server with a private certificate authority."
        {...bind("ca")}
      />
    </FormDialog>
  );
}
