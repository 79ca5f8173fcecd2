import { api } from "~/api/client";
import type { VolumeCreate } from "~/api/generated/schema";
import { useItems } from "~/api/queries";
import { useProposedPool } from "~/api/storage";
import { minimumVolumeSize } from "~/api/volumes";
import { EncryptField } from "~/components/EncryptField";
import { FormDialog } from "~/components/FormDialog";
import { chosenPool, PoolField } from "~/components/PoolField";
import { HostField, ImageField } from "~/components/object-fields";
import { NameField } from "~/forms/checked-fields";
import { FieldRow } from "~/ui/Field";
import { Checkbox } from "~/ui/choice-fields";
import { SizeField } from "~/ui/number-fields";
import { useForm } from "~/ui/use-form";

export function VolumeCreateForm() {
  const {
    values: { name, size, pool, host, image, linked, encrypted },
    bind,
  } = useForm({
    name: "",
    size: 10 * 1024,
    pool: useProposedPool(),
    host: "",
    image: "",
    linked: false,
    encrypted: false,
  });
  const source = useItems("image_list").find(({ id }) => id === image);
  const body: VolumeCreate = {
    name,
    size,
    ...chosenPool(pool),
    host: (!pool && host) || null,
    ...(encrypted && { encrypted }),
    ...(image && { from_image: image, clone: linked ? "linked" : "full" }),
  };
  return (
    <FormDialog
      title="Create volume"
      submit="Create"
      onSubmit={() => api("volume_create", { body })}
    >
      <FieldRow>
        <NameField {...bind("name")} />
        <SizeField label="Size" min={minimumVolumeSize(source)} {...bind("size")} />
      </FieldRow>
      <FieldRow>
        <PoolField host={host} {...bind("pool")} />
        {!pool && <HostField {...bind("host")} />}
      </FieldRow>
      <ImageField kind="disk" label="Contents" none="Blank" {...bind("image")} />
      {image && (
        <Checkbox
          label="Linked clone"
          hint="Stores only the changes and depends on the image."
          {...bind("linked")}
        />
      )}
      <EncryptField {...bind("encrypted")} />
    </FormDialog>
  );
}
