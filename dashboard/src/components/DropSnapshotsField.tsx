import { Notice } from "~/ui/Notice";
import { Checkbox } from "~/ui/choice-fields";
import type { Binding } from "~/ui/use-form";

/** Names the snapshots that a move cannot keep, and asks for consent to delete them. */
export function DropSnapshotsField({ names, ...binding }: { names: string[] } & Binding<boolean>) {
  if (names.length === 0) return null;
  return (
    <>
      <Notice tone="warning" title="These snapshots cannot move to the destination">
        {names.join(", ")}
      </Notice>
      <Checkbox
        label="Delete these snapshots"
        hint="They are deleted from all disks of the VM, and only if the move succeeds."
        {...binding}
      />
    </>
  );
}
