// Shows and changes the project of an object.

import { FolderInputIcon, Share2Icon } from "lucide-react";
import { useState } from "react";
import { useAccess, useSpansProjects } from "~/api/access";
import { api } from "~/api/client";
import { type Dependency, useDependencies } from "~/api/dependencies";
import type { ObjectKind } from "~/api/generated/schema";
import type { Input } from "~/api/operations";
import {
  ALL_PROJECTS,
  isUsableIn,
  type Owned,
  projectOf,
  selectedProject,
  switchProject,
} from "~/api/project";
import { refreshVms } from "~/api/refresh";
import { humanize } from "~/format/text";
import { Button } from "~/ui/Button";
import { Notice } from "~/ui/Notice";
import { Tags } from "~/ui/Status";
import type { Column } from "~/ui/Table";
import { namedChoices, SelectField } from "~/ui/choice-fields";
import { useForm } from "~/ui/use-form";
import { FormDialog } from "./FormDialog";
import type { Action } from "./actions";

type OwnedObject = Owned & { id: string; name: string };
type SharedKind = "image" | "network" | "template";

const useProjectName = (object: Owned) =>
  useAccess()?.projects.find(({ id }) => id === projectOf(object))?.name;

export function ProjectName({ object }: { object: Owned }) {
  return (
    <>
      {useProjectName(object)} {object.shared && <Tags tags={["Shared"]} />}
    </>
  );
}

export const projectColumn: Column<Owned> = {
  header: "Project",
  cell: (object) => <ProjectName object={object} />,
  sortKey: projectOf,
};

/** Adds the owner after the name, if the rows can have different owners. */
export function useProjectColumn<Row extends object>(columns: Column<Row>[], rows: Row[] = []) {
  const spans = useSpansProjects();
  const needed = rows.some((row) => "project" in row && (spans || (row as Owned).shared));
  return needed ? columns.toSpliced(1, 0, projectColumn as Column<object>) : columns;
}

/** For an object that a link has opened outside the selected project. */
export function OtherProjectNotice({ object }: { object: OwnedObject }) {
  const name = useProjectName(object);
  const selected = selectedProject();
  if (!selected || selected === projectOf(object)) return null;
  return (
    <Notice
      tone="info"
      title={`${object.name} belongs to ${name ? `the project ${name}` : "another project"}.`}
      action={
        <Button
          onClick={() => switchProject(name ? projectOf(object) : ALL_PROJECTS, location.pathname)}
        >
          Switch project
        </Button>
      }
    >
      Its disks and networks are not shown in the selected project.
    </Notice>
  );
}

export const moveToProjectAction = (kind: ObjectKind, object: OwnedObject): Action => ({
  label: "Move to project",
  icon: FolderInputIcon,
  operation: "project_move",
  dialog: <MoveForm kind={kind} object={object} />,
});

export function sharingAction(kind: SharedKind, { id, name, shared }: OwnedObject): Action {
  const operation = `${kind}_sharing_set` as const;
  const input = { [kind]: id, body: { shared: !shared } } as Input<typeof operation>;
  const label = shared ? "Stop sharing" : "Share";
  return {
    label,
    icon: Share2Icon,
    operation,
    dialog: (
      <FormDialog
        title={`${label} ${name}`}
        description={
          shared
            ? `Only its own project will be able to use this ${kind}.`
            : `The members of every project will be able to see and use this ${kind}.`
        }
        submit={label}
        onSubmit={() => api(operation, input)}
      />
    ),
  };
}

const MOVE_NOTES: Partial<Record<ObjectKind, string>> = {
  vm: "The VM's volumes and backups move too, and grants on the VM are revoked.",
  template: "The images that were made for the template move too.",
};

function plansFor({ kind, isUsedByOthers }: Dependency) {
  const move = { value: "move", label: "Move it to the project too" };
  const share = { value: "share", label: "Share it with all projects" };
  if (kind === "security_group") return [move];
  return isUsedByOthers ? [share] : [move, share];
}

/** Sharing opens an object to every project, so the user must choose it. */
const proposedPlan = (it: Dependency) => (plansFor(it)[0]?.value === "move" ? "move" : "");

function MoveForm({ kind, object }: { kind: ObjectKind; object: OwnedObject }) {
  const [project, setProject] = useState("");
  const others = useAccess()?.projects.filter(({ id }) => id !== projectOf(object)) ?? [];
  const needed = useDependencies(kind === "vm" ? object.id : undefined).filter(
    (it) => project && !isUsableIn(project, it),
  );
  const { values: plans, bind } = useForm(
    Object.fromEntries(needed.map((it) => [it.id, proposedPlan(it)])),
  );

  async function move() {
    const body = { objects: [{ kind, object: object.id }] };
    for (const { kind, id } of needed) {
      if (plans[id] === "move" || kind === "security_group")
        body.objects.push({ kind, object: id });
      else if (kind === "image")
        await api("image_sharing_set", { image: id, body: { shared: true } });
      else await api("network_sharing_set", { network: id, body: { shared: true } });
    }
    const moved = await api("project_move", { project, body });
    if (kind === "vm") refreshVms([object.id]);
    return moved;
  }
  return (
    <FormDialog
      title={`Move ${object.name} to a project`}
      description={MOVE_NOTES[kind]}
      submit="Move"
      onSubmit={move}
    >
      <SelectField
        label="Project"
        choices={namedChoices(others)}
        value={project}
        onChange={setProject}
      />
      {needed.map((it) => (
        <SelectField
          key={it.id}
          label={`${humanize(it.kind)} ${it.name}`}
          hint={it.isUsedByOthers ? "Other objects use it too." : "Only this VM uses it."}
          choices={plansFor(it)}
          value={plans[it.id] ?? ""}
          onChange={bind(it.id).onChange}
        />
      ))}
    </FormDialog>
  );
}
