import { ArrowRightLeftIcon, CheckIcon, LockIcon, Maximize2Icon, XIcon } from "lucide-react";
import { useState } from "react";
import { api } from "~/api/client";
import type { Volume } from "~/api/generated/schema";
import { useApi } from "~/api/queries";
import { destructiveAction } from "~/components/ConfirmDialog";
import { deleteAction } from "~/components/DeleteDialog";
import { DropSnapshotsField } from "~/components/DropSnapshotsField";
import { FormDialog } from "~/components/FormDialog";
import type { Action } from "~/components/actions";
import { PoolField } from "~/components/PoolField";
import { track } from "~/components/track";
import { withQuotes } from "~/format/text";
import { exportVolumeAction } from "~/forms/export";
import { renameAction } from "~/forms/rename";
import { Notice } from "~/ui/Notice";
import { SelectField } from "~/ui/choice-fields";
import { SizeField } from "~/ui/number-fields";
import { useForm } from "~/ui/use-form";

export function volumeActions(volume: Volume): Action[] {
  return [
    {
      label: "Grow",
      icon: Maximize2Icon,
      operation: "volume_update",
      dialog: <GrowForm volume={volume} />,
    },
    volume.move_task
      ? {
          label: "Cancel move",
          icon: XIcon,
          operation: "volume_move_cancel",
          run: () =>
            track(
              `Cancel move of ${volume.name}`,
              api("volume_move_cancel", { volume: volume.id }),
            ),
        }
      : {
          label: "Move",
          icon: ArrowRightLeftIcon,
          operation: "volume_move",
          dialog: <MoveForm volume={volume} />,
        },
    {
      label: volume.encrypted ? "Rekey or decrypt" : "Encrypt",
      icon: LockIcon,
      operation: "volume_move",
      dialog: <MoveForm volume={volume} initial={volume.encrypted ? "Rekey" : "Encrypt"} />,
    },
    renameAction("volume_update", {
      name: volume.name,
      save: (name) => api("volume_update", { volume: volume.id, body: { name } }),
    }),
    exportVolumeAction(volume),
    ...(canAccept(volume) ? [acceptAction(volume)] : []),
  ];
}

const HELD = ["volume_incomplete", "volume_moved", "volume_unconfirmed"];

const canAccept = ({ condition, copy }: Volume) =>
  condition && (Boolean(copy) || HELD.includes(condition.code));

const acceptAction = (volume: Volume) =>
  destructiveAction({
    verb: "Accept",
    name: volume.name,
    icon: CheckIcon,
    operation: "volume_update",
    description: `Uses the volume as it is, although ${withQuotes(volume.condition?.cause ?? "")}.`,
    losses: ["Any data that this copy lacks"],
    typedName: volume.name,
    onSubmit: () => api("volume_update", { volume: volume.id, body: { accept_incomplete: true } }),
  });

export const deleteVolumeAction = (volume: Volume) =>
  deleteAction({
    object: volume,
    operation: "volume_delete",
    input: { volume: volume.id },
    erasesData: true,
  });

function GrowForm({ volume }: { volume: Volume }) {
  const { values, bind } = useForm({ size: volume.size });
  return (
    <FormDialog
      title={`Grow ${volume.name}`}
      submit="Grow"
      onSubmit={() => api("volume_update", { volume: volume.id, body: values })}
    >
      <SizeField
        label="Size"
        min={volume.size}
        hint="A volume cannot shrink. Grow the file system in the guest afterwards."
        {...bind("size")}
      />
      {volume.resize_needs_restart && (
        <Notice tone="warning" title="The VM needs a restart">
          The guest sees the new size of a SATA disk only after the VM restarts.
        </Notice>
      )}
    </FormDialog>
  );
}

const KEY_CHANGES = {
  Move: {},
  Encrypt: { encrypted: true },
  Decrypt: { encrypted: false },
  Rekey: { rekey: true },
};
type Verb = keyof typeof KEY_CHANGES;

function MoveForm({ volume, initial = "Move" }: { volume: Volume; initial?: Verb }) {
  const [verb, setVerb] = useState(initial);
  const [pool, setPool] = useState(volume.pool ?? "");
  const [drop, setDrop] = useState(false);
  const to = { pool: pool || null, ...KEY_CHANGES[verb] };
  const preview = useApi(
    "volume_move_preview",
    { volume: volume.id, body: to },
    { enabled: verb !== "Move" || pool !== (volume.pool ?? "") },
  ).data;
  const snapshots = preview?.snapshots_to_drop ?? [];
  const body = drop && snapshots.length > 0 ? { ...to, drop_snapshots: true } : to;
  return (
    <FormDialog
      title={`${verb} ${volume.name}`}
      description="The volume's VM can keep running."
      submit={verb}
      whyNot={snapshots.length > 0 && !drop ? "The snapshots cannot move." : undefined}
      onSubmit={() => api("volume_move", { volume: volume.id, body })}
    >
      <PoolField host={volume.host} value={pool} onChange={setPool} />
      <SelectField<Verb>
        label="Encryption"
        hint={
          verb === "Move"
            ? "The volume is encrypted if the pool or project requires it."
            : "Needs space for a second copy. The old copy is deleted, but not overwritten."
        }
        choices={
          volume.encrypted
            ? { Move: "Keep the key", Rekey: "Use a new key", Decrypt: "Decrypt" }
            : { Move: "None", Encrypt: "Encrypt" }
        }
        value={verb}
        onChange={setVerb}
      />
      {preview?.becomes_full_copy && (
        <Notice tone="info" title="The linked clone becomes a full copy">
          It needs space for its full size.
        </Notice>
      )}
      <DropSnapshotsField names={snapshots} value={drop} onChange={setDrop} />
    </FormDialog>
  );
}
