import type { DiskHealth, Host, KernelMessage, PartitionSpace } from "~/api/generated/schema";
import { POLLED, useApi } from "~/api/queries";
import { QueryView } from "~/components/QueryView";
import { ConditionNotice } from "~/components/notices";
import { plural, sentence } from "~/format/text";
import { formatDateTime } from "~/format/time";
import { formatBytes } from "~/format/units";
import { Card, Properties } from "~/ui/Card";
import { Status, type Tone } from "~/ui/Status";

const STATUS: Record<DiskHealth["status"], [Tone, string]> = {
  healthy: ["success", "Healthy"],
  warning: ["warning", "Warning"],
  failing: ["danger", "Failing"],
  unknown: ["neutral", "Unknown"],
};

/** A newer host can report a status that this version lacks. */
export const statusOf = (status: DiskHealth["status"]) =>
  STATUS[status in STATUS ? status : "unknown"];

export function HostHealthCard({ host }: { host: Host }) {
  const health = useApi("host_health_get", { host: host.id }, POLLED);
  return (
    <Card title="Hardware health">
      {health.data?.conditions?.map((condition) => (
        <ConditionNotice key={condition.code} condition={condition} />
      ))}
      <QueryView query={health}>
        {({ state_partition, last_crash, last_kernel_error, disks }) => (
          <Properties
            values={{
              "State partition": state_partition && describeSpace(state_partition),
              "Last kernel crash": describeMessage(last_crash),
              "Last kernel error": describeMessage(last_kernel_error),
              Disks: disks.length === 0 && "No disk reports its health",
              ...Object.fromEntries(
                disks.map((disk) => [`Disk ${disk.name}`, <Disk key={disk.name} disk={disk} />]),
              ),
            }}
          />
        )}
      </QueryView>
    </Card>
  );
}

const describeSpace = ({ free_bytes, total_bytes }: PartitionSpace) =>
  `${formatBytes(free_bytes)} of ${formatBytes(total_bytes)} free`;

const describeMessage = (line: KernelMessage | null | undefined) =>
  line ? `${formatDateTime(line.at)}: ${line.message}` : "None recorded";

function Disk({ disk }: { disk: DiskHealth }) {
  const [tone, label] = statusOf(disk.status);
  const facts = [
    disk.model,
    disk.serial,
    typeof disk.temperature_celsius === "number" && `${disk.temperature_celsius} °C`,
    typeof disk.wear_percent === "number" && `${disk.wear_percent}% worn`,
    disk.media_errors && plural(disk.media_errors, "media error"),
  ];
  return (
    <>
      <Status tone={tone}>{label}</Status>
      {disk.problems.map((problem) => (
        <div key={problem}>{sentence(problem)}</div>
      ))}
      <div className="muted">{facts.filter(Boolean).join(", ")}</div>
    </>
  );
}
