import type { HostDisk, LvmThin } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { QueryView } from "~/components/QueryView";
import { HostField } from "~/components/object-fields";
import { sentence } from "~/format/text";
import { formatBytes } from "~/format/units";
import { Notice } from "~/ui/Notice";
import { Checkbox, CheckboxGroup, type Choice } from "~/ui/choice-fields";
import type { Binding, FormState } from "~/ui/use-form";

export function LvmFields({ values, bind, set }: FormState<Required<LvmThin>>) {
  const disks = useApi(
    "host_disk_list",
    { host: values.host },
    { enabled: !!values.host, staleTime: 0 },
  );
  return (
    <>
      <HostField
        none={undefined}
        value={values.host}
        onChange={(host) => set({ host, disks: [], erase: [] })}
      />
      {values.host && (
        <QueryView query={disks}>
          {({ items }) => (
            <CheckboxGroup
              label="Disks"
              choices={items.map(diskChoice)}
              value={values.disks}
              onChange={(chosen) => set({ disks: chosen, erase: [] })}
            />
          )}
        </QueryView>
      )}
      <Checkbox
        label="Mirror the disks"
        hint="RAID 1 across exactly two disks."
        {...bind("mirrored")}
      />
      <EraseConsent disks={disks.data?.items ?? []} chosen={values.disks} {...bind("erase")} />
    </>
  );
}

interface EraseConsentProps extends Binding<string[]> {
  disks: HostDisk[];
  chosen: string[];
}

/** Asks for consent to erase each chosen disk that holds data. */
export function EraseConsent({ disks, chosen, ...consent }: EraseConsentProps) {
  const withData = disks.filter(({ id, disk }) => id && chosen.includes(id) && !disk.blank);
  if (withData.length === 0) return null;
  return (
    <Notice tone="warning" title="You will lose the data on these disks">
      <CheckboxGroup
        label="Confirm each disk"
        choices={withData.map((item) => ({
          ...diskChoice(item),
          label: `Erase ${item.disk.name}`,
        }))}
        {...consent}
      />
    </Notice>
  );
}

export function diskChoice({ id, disk, unusable }: HostDisk): Choice {
  return {
    value: id ?? disk.name,
    label: `${disk.name} · ${disk.model} · ${formatBytes(disk.size_bytes)}`,
    detail: sentence(unusable ?? disk.content),
    disabled: !id || !!unusable,
  };
}
