// Dialogs that act on several VMs.

import { useId, useState } from "react";
import { useAccess, useBackupTargets } from "~/api/access";
import { api } from "~/api/client";
import { hasCode } from "~/api/errors";
import type { Vm } from "~/api/generated/schema";
import { projectOf } from "~/api/project";
import { useItems } from "~/api/queries";
import { refreshVms } from "~/api/refresh";
import { FormDialog } from "~/components/FormDialog";
import { WarningList } from "~/components/notices";
import { BackupTargetField, HostField } from "~/components/object-fields";
import { foldersOf, folderTag, isFolderTag } from "~/format/folders";
import { distinctNames, plural, splitList } from "~/format/text";
import { abbreviate, applyToAll, type Batch, listNames, nameOfAll } from "~/pages/vms/apply-to-all";
import { Checkbox, CheckboxGroup, namedChoices, SelectField } from "~/ui/choice-fields";
import { TextField } from "~/ui/text-fields";
import { useForm } from "~/ui/use-form";
import { NameField, TagsField } from "./checked-fields";
import { tagProblem } from "./validate";

/** Parallel migrations share the network, and parallel snapshots and backups the storage. */
const MIGRATIONS_MAX = 2;
const SNAPSHOTS_MAX = 4;
const TAG_ATTEMPTS = 3;

export function BatchSummary({ vms, skipped = [] }: Batch) {
  return (
    <>
      <p>{listNames(vms)}</p>
      <WarningList
        title={`This action does not apply to ${plural(skipped.length, "other selected VM")}`}
        items={abbreviate(skipped)}
      />
    </>
  );
}

export function BulkMigrateForm({ vms, skipped }: Batch) {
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
      <BatchSummary {...{ vms, skipped }} />
      <HostField label="Destination" value={host} onChange={setHost} />
    </FormDialog>
  );
}

export function BulkTagForm({ vms, skipped }: Batch) {
  const { values, bind } = useForm({ add: "", remove: [] as string[] });
  const title = `Tag ${nameOfAll(vms)}`;
  const added = splitList(values.add);
  const present = distinctNames(vms.flatMap((vm) => vm.tags ?? []));

  const replaced = new Set([...values.remove, ...added].map((tag) => tag.toLowerCase()));
  const tag = (vm: Vm) => replaceTags(vm, (old) => replaced.has(old.toLowerCase()), added);

  return (
    <FormDialog
      title={title}
      description="Other tags are kept."
      whyNot={added.length + values.remove.length === 0 ? "Add or remove a tag first." : undefined}
      onSubmit={() => applyToAll(title, vms, tag)}
    >
      <BatchSummary {...{ vms, skipped }} />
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

export function BulkFolderForm({ vms, skipped }: Batch) {
  const [folder, setFolder] = useState("");
  const known = distinctNames(useItems("vm_list").flatMap(foldersOf));
  const suggestions = useId();
  const title = `Move ${nameOfAll(vms)} to a folder`;
  const move = (vm: Vm) => replaceTags(vm, isFolderTag, folder ? [folderTag(folder)] : []);
  return (
    <FormDialog
      title={title}
      description="A folder is a tag such as folder:Shop/Web. It does not affect permissions."
      submit={folder ? "Move" : "Remove from folder"}
      onSubmit={() => applyToAll(title, vms, move)}
    >
      <BatchSummary {...{ vms, skipped }} />
      <TextField
        label="Folder"
        optional
        hint="Choose a folder, or type the name of a new one."
        list={suggestions}
        check={(text, finished) => (text ? tagProblem(folderTag(text), finished) : undefined)}
        value={folder}
        onChange={setFolder}
      />
      <datalist id={suggestions}>
        {known.map((name) => (
          <option key={name} value={name} />
        ))}
      </datalist>
    </FormDialog>
  );
}

/** The revision keeps another user's simultaneous change from being lost. */
async function replaceTags({ id }: Vm, isReplaced: (tag: string) => boolean, added: string[]) {
  for (let attempt = 1; ; attempt++) {
    const { tags: old = [], revision } = await api("vm_get", { vm: id });
    const tags = [...old.filter((tag) => !isReplaced(tag)), ...new Set(added)];
    try {
      return await api("vm_update", { vm: id, body: { tags, revision } });
    } catch (error) {
      if (attempt === TAG_ATTEMPTS || !hasCode(error, "revision_conflict")) throw error;
    }
  }
}

export function BulkProjectForm({ vms, skipped }: Batch) {
  const [project, setProject] = useState("");
  const others = useAccess()?.projects.filter(({ id }) => vms.some((vm) => projectOf(vm) !== id));
  async function move() {
    const ids = vms.filter((vm) => projectOf(vm) !== project).map(({ id }) => id);
    const objects = ids.map((object) => ({ kind: "vm" as const, object }));
    const moved = await api("project_move", { project, body: { objects } });
    refreshVms(ids);
    return moved;
  }
  return (
    <FormDialog
      title={`Move ${nameOfAll(vms)} to a project`}
      description="Their volumes and backups move too, and grants on the VMs are revoked."
      submit="Move"
      onSubmit={move}
    >
      <BatchSummary {...{ vms, skipped }} />
      <SelectField
        label="Project"
        hint="Share the VMs' networks and images with the project first."
        choices={namedChoices(others ?? [])}
        value={project}
        onChange={setProject}
      />
    </FormDialog>
  );
}

export function BulkBackupForm({ vms, skipped }: Batch) {
  const targets = useBackupTargets();
  const { values, bind } = useForm({ target: (targets.length === 1 && targets[0]?.id) || "" });
  const title = `Back up ${nameOfAll(vms)}`;
  const backUp = ({ id }: Vm) => api("vm_backup_create", { body: { vm: id, ...values } });
  return (
    <FormDialog
      title={title}
      description="The VMs can keep running. Keep this page open until all backups have started."
      submit="Back up"
      onSubmit={() => applyToAll(title, vms, backUp, SNAPSHOTS_MAX)}
    >
      <BatchSummary {...{ vms, skipped }} />
      <BackupTargetField {...bind("target")} />
    </FormDialog>
  );
}

export function BulkSnapshotForm({ vms, skipped }: Batch) {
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
      <BatchSummary {...{ vms, skipped }} />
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
