import { DownloadIcon } from "lucide-react";
import { apiResponse } from "~/api/client";
import type { Vm } from "~/api/generated/schema";
import { downloadResponse } from "~/api/transfer";
import { track } from "~/components/track";
import { Button } from "~/ui/Button";

/** Saves the recent serial output, which outlasts the VM's process. */
export function ConsoleLogButton({ vm }: { vm: Vm }) {
  const download = () => downloadResponse(apiResponse("vm_log", { vm: vm.id }), `${vm.name}.log`);
  return (
    <Button icon={DownloadIcon} onClick={() => track("Download console log", download())}>
      Download log
    </Button>
  );
}
