import { OptionalNumberField } from "~/ui/number-fields";
import type { Binding } from "~/ui/use-form";

type Setting = Binding<number | null | undefined>;

export function DiskMemoryField(binding: Setting) {
  return (
    <OptionalNumberField
      label="Memory per disk (GiB)"
      placeholder="Automatic"
      hint="Cache and working memory."
      scale={1024}
      min={1024}
      max={16384}
      {...binding}
    />
  );
}

export function RebuildDelayField(props: Setting & { placeholder: string }) {
  return (
    <OptionalNumberField
      label="Rebuild delay (seconds)"
      hint="The wait for an absent disk or host."
      min={10}
      max={86400}
      {...props}
    />
  );
}

export function ReserveField(props: Setting & { placeholder: string }) {
  return (
    <OptionalNumberField
      label="Reserve (%)"
      hint="Stays free on each disk."
      min={5}
      max={99}
      {...props}
    />
  );
}
