// Dialogs that migrate, tag or snapshot several VMs.

import { useState } from "react";
import { api } from "~/api/client";
import { hasCode } from "~/api/errors";
import type { Vm } from "~/api/generated/schema";
import { FormDialog } from "~/components/FormDialog";
import { HostField } from "~/components/object-fields";
import { plural, splitList } from "~/format/text";
import { applyToAll, listNames } from "~/pages/vms/apply-to-all";
import { Checkbox, CheckboxGroup } from "~/ui/choice-fields";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";
import { NameField, TagsField } from "./checked-fields";

/** Parallel migrations share the network, and parallel snapshots the storage. */
const MIGRATIONS_MAX = 2;
const SNAPSHOTS_MAX = 4;
const TAG_ATTEMPTS = 3;

export function BulkMigrateForm({ vms }: { vms: Vm[] }) {
  const [host, setHost] = useState("");
  const title = `Migrate ${plural(vms.length, "VM")}`;
  async function migrate({ id }: Vm) {
    // Earlier migrations may have taken long.
    const vm = await api("vm_get", { vm: id });
    if (vm.host === host) return;
    if (!["stopped", "suspended", "failed"].includes(vm.phase))
      return api("vm_migrate", { vm: id, body: { to: host || null } });
    return {
      task: (await api("vm_move", { vm: id, body: { host: host || null } })).migration_task,
    };
  }
  return (
    <FormDialog
      title={title}
      description="Running VMs keep running. Keep this page open until all VMs have moved."
      submit="Migrate"
      onSubmit={() => applyToAll(title, vms, migrate, MIGRATIONS_MAX)}
    >
      <p>{listNames(vms)}</p>
      <HostField label="Destination" value={host} onChange={setHost} />
    </FormDialog>
  );
}

export function BulkTagForm({ vms }: { vms: Vm[] }) {
  const { values, bind } = useForm({ add: "", remove: [] as string[] });
  const title = `Tag ${plural(vms.length, "VM")}`;
  const added = splitList(values.add);
  const present = [...new Set(vms.flatMap((vm) => vm.tags ?? []))].sort();

  /** The revision keeps another user's simultaneous change from being lost. */
  async function tag({ id }: Vm) {
    const replaced = new Set([...values.remove, ...added].map((tag) => tag.toLowerCase()));
    for (let attempt = 1; ; attempt++) {
      const { tags: old = [], revision } = await api("vm_get", { vm: id });
      const tags = [...old.filter((tag) => !replaced.has(tag.toLowerCase())), ...new Set(added)];
      try {
        return await api("vm_update", { vm: id, body: { tags, revision } });
      } catch (error) {
        if (attempt === TAG_ATTEMPTS || !hasCode(error, "revision_conflict")) throw error;
      }
    }
  }

  return (
    <FormDialog
      title={title}
      description="Other tags are kept."
      whyNot={added.length + values.remove.length === 0 ? "Add or remove a tag first." : undefined}
      onSubmit={() => applyToAll(title, vms, tag)}
    >
      <p>{listNames(vms)}</p>
      <TagsField
        label="Add tags"
        hint="Separate tags with commas."
        placeholder="env:prod"
        {...bind("add")}
      />
      {present.length > 0 && (
        <CheckboxGroup
          label="Remove tags"
          choices={present.map((value) => ({ value, label: value }))}
          {...bind("remove")}
        />
      )}
    </FormDialog>
  );
}

export function BulkSnapshotForm({ vms }: { vms: Vm[] }) {
  const { values, bind } = useForm({ name: "", description: "", memory: false });
  const title = `Take snapshots of ${plural(vms.length, "VM")}`;
  const take = ({ id, phase }: Vm) =>
    api("vm_snapshot_take", {
      vm: id,
      body: { ...values, memory: values.memory && phase === "running" },
    });
  return (
    <FormDialog
      title={title}
      description="Each VM's snapshot is taken at its own moment."
      submit="Take snapshots"
      onSubmit={() => applyToAll(title, vms, take, SNAPSHOTS_MAX)}
    >
      <p>{listNames(vms)}</p>
      <NameField placeholder="before-upgrade" {...bind("name")} />
      <TextField label="Description" optional {...bind("description")} />
      {vms.some(({ phase }) => phase === "running") && (
        <Checkbox
          label="Include memory"
          hint="A running VM is paused while its memory is saved."
          {...bind("memory")}
        />
      )}
    </FormDialog>
  );
}
