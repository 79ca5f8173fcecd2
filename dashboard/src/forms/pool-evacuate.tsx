import { ArrowRightLeftIcon, XIcon } from "lucide-react";
import { api } from "~/api/client";
import type { Pool, PoolContent } from "~/api/generated/schema";
import { useApi, useItems } from "~/api/queries";
import { FormDialog } from "~/components/FormDialog";
import { QueryView } from "~/components/QueryView";
import type { Action } from "~/components/actions";
import { track } from "~/components/track";
import { sentence } from "~/format/text";
import { Status } from "~/ui/Status";
import { type Column, Table } from "~/ui/Table";
import { Checkbox, namedChoices, SelectField } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";

export const evacuatePoolAction = (pool: Pool): Action =>
  pool.evacuation
    ? {
        label: "Cancel evacuation",
        icon: XIcon,
        operation: "pool_evacuate_cancel",
        run: () =>
          track(
            `Cancel evacuation of ${pool.name}`,
            api("pool_evacuate_cancel", { pool: pool.id }),
          ),
      }
    : {
        label: "Evacuate",
        icon: ArrowRightLeftIcon,
        operation: "pool_evacuate",
        dialog: <PoolEvacuateForm pool={pool} />,
      };

const label = ({ description }: PoolContent) => sentence(description).replace(/\.$/, "");

function outcome({ blocker, delay }: PoolContent) {
  if (blocker) return <Status tone="danger">Cannot move</Status>;
  if (delay) return <Status tone="warning">Waits</Status>;
  return <Status tone="success">Moves</Status>;
}

function details({ blocker, delay, dropped_snapshots }: PoolContent) {
  if (blocker) return sentence(`${blocker.message}; ${blocker.hint}`);
  const dropped = dropped_snapshots && `deletes snapshots: ${dropped_snapshots.join(", ")}`;
  return sentence([delay?.message, dropped].filter(Boolean).join("; "));
}

const columns: Column<PoolContent>[] = [
  { header: "Content", kind: "wrap", width: 220, cell: label },
  { header: "Result", width: 140, cell: outcome },
  { header: "Details", kind: "wrap", cell: details },
];

export function PoolEvacuateForm({ pool }: { pool: Pool }) {
  const others = useItems("pool_list").filter(({ id }) => id !== pool.id);
  const { values, bind } = useForm({ to: "", drop_snapshots: false });
  const request = { pool: pool.id, body: values };
  const plan = useApi("pool_evacuation_plan", request, { enabled: !!values.to, staleTime: 0 });
  return (
    <FormDialog
      wide
      title={`Evacuate ${pool.name}`}
      description="Moves volumes and VM state to another pool. The plan below shows what would stay, and any VM that must stop first."
      submit="Evacuate"
      danger={values.drop_snapshots}
      onSubmit={() => api("pool_evacuate", request)}
    >
      <SelectField label="Destination pool" choices={namedChoices(others)} {...bind("to")} />
      <Checkbox label="Delete snapshots that cannot move" {...bind("drop_snapshots")} />
      {values.to && (
        <QueryView query={plan}>
          {({ contents }) => (
            <Table
              label="Evacuation plan"
              rows={contents}
              columns={columns}
              inDialog
              empty="The pool is empty."
            />
          )}
        </QueryView>
      )}
    </FormDialog>
  );
}
