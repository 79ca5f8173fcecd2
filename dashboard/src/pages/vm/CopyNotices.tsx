import type { Vm } from "~/api/generated/schema";
import { useAllowed, useApi } from "~/api/queries";
import { copiedPercent, describeCopy, volumeProgress } from "~/format/copies";
import { sentence } from "~/format/text";
import { ProgressBar } from "~/ui/Meter";
import { Notice } from "~/ui/Notice";

/** A notice for each disk that still needs its source. */
export function CopyNotices({ vm }: { vm: Vm }) {
  return vm.disks.map(({ volume }) => <CopyNotice key={volume} id={volume} />);
}

function CopyNotice({ id }: { id: string }) {
  const enabled = useAllowed()("volume_get");
  const volume = useApi("volume_get", { volume: id }, { enabled }).data;
  const progress = volume && volumeProgress(volume);
  if (!volume || !progress) return null;
  const { name, copy, condition } = volume;
  const title = copy?.halted
    ? `The copy of ${name} has stopped.`
    : `${name} is still being copied from its source.`;
  return (
    <Notice tone={condition || copy?.halted ? "warning" : "info"} title={title}>
      {condition && `${sentence(condition.cause)} ${sentence(condition.next)}`}
      <ProgressBar
        label={`Copy of ${name}`}
        percent={copiedPercent(progress)}
        text={describeCopy(progress)}
      />
    </Notice>
  );
}
