import { api } from "~/api/client";
import type { Lun, Pool } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import { ObjectLink } from "~/components/ObjectLink";
import { ActionButton } from "~/components/actions";
import { controlColumn, textColumn } from "~/components/columns";
import { formatBytes } from "~/format/units";
import { NameField } from "~/forms/checked-fields";
import { Card } from "~/ui/Card";
import { type Column, Table } from "~/ui/Table";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";

export function LunsCard({ pool }: { pool: Pool }) {
  const columns: Column<Lun>[] = [
    textColumn("LUN", (lun) => lun.number, 70),
    { header: "WWID", width: "34%", cell: (lun) => <code>{lun.wwid}</code> },
    { header: "Size", cell: (lun) => formatBytes(lun.size_bytes) },
    { header: "Reservations", cell: (lun) => (lun.reservations ? "Supported" : "Unsupported") },
    {
      header: "Contents",
      cell: ({ volume, blank }) =>
        volume ? <ObjectLink kind="volume" id={volume} /> : blank ? "Blank" : "Existing data",
    },
    controlColumn(
      (lun) =>
        !lun.volume && (
          <ActionButton
            label="Import"
            operation="pool_lun_import"
            dialog={<LunImportForm pool={pool} lun={lun.number} />}
          />
        ),
      90,
    ),
  ];
  return (
    <Card
      title="LUNs"
      description="Each new volume uses a blank LUN. Failover needs persistent reservations."
    >
      <Table
        label="LUNs"
        rows={pool.status?.luns ?? []}
        columns={columns}
        empty="The target reports no LUNs."
      />
    </Card>
  );
}

function LunImportForm({ pool, lun }: { pool: Pool; lun: number }) {
  const { values, bind } = useForm({ lun, name: "", key_label: "" });
  const body = { ...values, key_label: values.key_label.trim() || undefined };
  return (
    <FormDialog
      title={`Import LUN ${lun}`}
      description="The LUN becomes a volume and keeps its data."
      submit="Import"
      onSubmit={() => api("pool_lun_import", { pool: pool.id, body })}
    >
      <NameField label="Volume name" {...bind("name")} />
      <TextField
        label="Key label"
        hint="For an encrypted LUN: its label from the key file."
        optional
        {...bind("key_label")}
      />
    </FormDialog>
  );
}
