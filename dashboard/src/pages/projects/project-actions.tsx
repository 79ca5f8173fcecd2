import { MonitorIcon, PencilIcon } from "lucide-react";
import { api } from "~/api/client";
import { planned } from "~/api/costs";
import type { Project } from "~/api/generated/schema";
import { DEFAULT_PROJECT, switchProject } from "~/api/project";
import { destructiveAction } from "~/components/ConfirmDialog";
import type { Action } from "~/components/actions";
import { ProjectForm } from "~/forms/project-edit";
import { paths } from "~/paths";

export const showVmsAction = ({ id }: Project): Action => ({
  label: "Show VMs",
  icon: MonitorIcon,
  run: () => switchProject(id, paths.vms),
});

export const editProjectAction = (project: Project): Action => ({
  label: "Edit",
  icon: PencilIcon,
  operation: "project_update",
  dialog: <ProjectForm project={project} />,
});

export const deleteProjectAction = ({ id, name }: Project): Action => ({
  ...destructiveAction({
    name,
    operation: "project_delete",
    description: "Only an empty project can be deleted.",
    requests: [planned("project_delete", { project: id })],
    losses: [`The project ${name}, with its quotas and grants`],
    onSubmit: () => api("project_delete", { project: id }),
  }),
  whyNot: id === DEFAULT_PROJECT ? "The default project cannot be deleted." : undefined,
});
