// Text fields that check their value where it is typed.

import type { ComponentProps } from "react";
import { TextField } from "~/ui/text-fields";
import { addressProblem, nameProblem, subnetProblem, tagsProblem } from "./validate";

type Props = Omit<ComponentProps<typeof TextField>, "label" | "check"> & { label?: string };

/** `taken` lists the objects whose names the API would refuse late, or would replace. */
export function NameField({ taken = [], ...props }: Props & { taken?: { name: string }[] }) {
  const isTaken = (text: string) =>
    taken.some((it) => it.name.toLowerCase() === text.toLowerCase());
  const check = (text: string, finished: boolean) =>
    finished && isTaken(text) ? "This name is already in use." : nameProblem(text, finished);
  return <TextField label="Name" dir="auto" check={check} {...props} />;
}

export function TagsField(props: Props) {
  return (
    <TextField
      label="Tags"
      optional
      hint="Separate tags with commas, as in web, env:prod."
      check={tagsProblem}
      {...props}
    />
  );
}

export function AddressField(props: Props) {
  return <TextField label="IP address" check={addressProblem} {...props} />;
}

export function SubnetField(props: Props) {
  return <TextField label="Subnet" placeholder="10.77.0.0/24" check={subnetProblem} {...props} />;
}
