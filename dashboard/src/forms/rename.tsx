import { PencilIcon } from "lucide-react";
import { useState } from "react";
import type { Operation } from "~/api/operations";
import { FormDialog } from "~/components/FormDialog";
import type { Action } from "~/components/actions";
import { NameField } from "./checked-fields";

interface RenameProps {
  name: string;
  description?: string;
  save: (name: string) => Promise<unknown>;
}

export const renameAction = (operation: Operation, props: RenameProps): Action => ({
  label: "Rename",
  icon: PencilIcon,
  operation,
  inAnyState: true,
  dialog: <RenameForm {...props} />,
});

function RenameForm({ name, description, save }: RenameProps) {
  const [value, setValue] = useState(name);
  return (
    <FormDialog
      title={`Rename ${name}`}
      description={description}
      submit="Rename"
      onSubmit={() => save(value)}
    >
      <NameField value={value} onChange={setValue} />
    </FormDialog>
  );
}
