import { useQuery } from "@tanstack/react-query";
import { MonitorOffIcon } from "lucide-react";
import { useEffect, useState } from "react";
import { useWhyNot } from "~/api/availability";
import { apiResponse } from "~/api/client";
import type { Vm } from "~/api/generated/schema";
import { whyNotRunning } from "~/components/PhaseStatus";
import { EmptyState, Skeleton } from "~/ui/placeholders";

/** One screenshot per visit. Each is audited, so polling would flood the audit log. */
export function DisplayPreview({ vm }: { vm: Vm }) {
  const forbidden = useWhyNot()("vm_screenshot");
  const whyNot = !vm.display
    ? "This VM has only a serial console."
    : (whyNotRunning(vm) ?? forbidden);
  const { data, error } = useQuery({
    queryKey: ["vm_screenshot", vm.id],
    queryFn: async () => (await apiResponse("vm_screenshot", { vm: vm.id })).blob(),
    enabled: !whyNot,
    gcTime: 0,
  });
  const url = useObjectUrl(data);

  if (whyNot || error)
    return (
      <EmptyState icon={MonitorOffIcon} title="No preview">
        {whyNot ?? error?.message}
      </EmptyState>
    );
  return url ? <img className="preview" src={url} alt={`Display of ${vm.name}`} /> : <Skeleton />;
}

function useObjectUrl(blob?: Blob) {
  const [url, setUrl] = useState<string>();
  useEffect(() => {
    if (!blob) return;
    const created = URL.createObjectURL(blob);
    setUrl(created);
    return () => URL.revokeObjectURL(created);
  }, [blob]);
  return url;
}
