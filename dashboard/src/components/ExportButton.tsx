import { DownloadIcon } from "lucide-react";
import { downloadBlob } from "~/api/transfer";
import { type CsvValue, toCsv } from "~/format/csv";
import { Button } from "~/ui/Button";
import { track } from "./track";

interface ExportButtonProps {
  /** The start of the file's name. */
  name: string;
  /** The header and the rows. */
  table: () => CsvValue[][] | Promise<CsvValue[][]>;
}

export function ExportButton({ name, table }: ExportButtonProps) {
  async function save() {
    const file = new Blob([toCsv(await table())], { type: "text/csv" });
    downloadBlob(file, `${name}-${new Date().toISOString().slice(0, 10)}.csv`);
  }
  return (
    <Button icon={DownloadIcon} onClick={() => track("Export CSV", save())}>
      Export CSV
    </Button>
  );
}
