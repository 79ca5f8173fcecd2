import { Disc3Icon, type LucideIcon, PlusIcon, Trash2Icon } from "lucide-react";
import { useState } from "react";
import { vmSubject } from "~/api/availability";
import { api } from "~/api/client";
import type { CdromSpec, Vm } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import { ObjectLink } from "~/components/ObjectLink";
import { type Action, ActionButton, ActionMenu } from "~/components/actions";
import { ImageField } from "~/components/object-fields";
import { track } from "~/components/track";
import { atNextStart, hardwareUpdate } from "~/forms/next-start";
import { Card } from "~/ui/Card";
import { EmptyLine } from "~/ui/placeholders";

export function CdromsCard({ vm }: { vm: Vm }) {
  const drives = vm.cdroms ?? [];
  const subject = vmSubject(vm);
  const replaceDrives = (label: string, icon: LucideIcon, cdroms: CdromSpec[]): Action => ({
    label,
    icon,
    operation: "vm_update",
    run: () =>
      track(label, api(hardwareUpdate(vm), { vm: vm.id, body: { cdroms, revision: vm.revision } })),
  });
  return (
    <Card
      title="CD-ROM drives"
      actions={
        <ActionButton
          subject={subject}
          {...replaceDrives("Add drive", PlusIcon, [...(atNextStart(vm).cdroms ?? []), {}])}
        />
      }
    >
      {drives.length === 0 && <EmptyLine>This VM has no CD-ROM drive.</EmptyLine>}
      <ul className="items">
        {drives.map(({ image }, drive) => (
          <li key={drive}>
            <strong>Drive {drive}</strong>
            <span className="grow">{image ? <ObjectLink kind="image" id={image} /> : "Empty"}</span>
            <ActionMenu
              name={`drive ${drive}`}
              subject={subject}
              actions={() => [
                {
                  label: "Insert or eject",
                  icon: Disc3Icon,
                  operation: "vm_medium_set",
                  dialog: <MediumForm vm={vm} drive={drive} />,
                },
                {
                  ...replaceDrives("Remove drive", Trash2Icon, drives.toSpliced(drive, 1)),
                  whyNot: vm.pending?.cdroms ? "Discard the pending drives first." : undefined,
                },
              ]}
            />
          </li>
        ))}
      </ul>
    </Card>
  );
}

function MediumForm({ vm, drive }: { vm: Vm; drive: number }) {
  const [image, setImage] = useState(vm.cdroms?.[drive]?.image ?? "");
  return (
    <FormDialog
      title={`Change the disc in drive ${drive}`}
      onSubmit={() =>
        api("vm_medium_set", { vm: vm.id, drive: String(drive), body: { image: image || null } })
      }
    >
      <ImageField
        project={vm.project}
        kind="iso"
        none="Empty (eject)"
        value={image}
        onChange={setImage}
      />
    </FormDialog>
  );
}
