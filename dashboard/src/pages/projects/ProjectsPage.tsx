import { FolderIcon } from "lucide-react";
import type { Project } from "~/api/generated/schema";
import { POLLED, useApi } from "~/api/queries";
import { ObjectList } from "~/components/ObjectList";
import { Page } from "~/components/Page";
import { CreateButton } from "~/components/actions";
import { linkColumn, menuColumn, textColumn } from "~/components/columns";
import { encryptionPolicyAction } from "~/forms/encryption-policy";
import { ProjectForm } from "~/forms/project-edit";
import { paths } from "~/paths";
import type { Column } from "~/ui/Table";
import { deleteProjectAction, editProjectAction, showVmsAction } from "./project-actions";
import { describeUsage, QUOTAS } from "./quotas";

export const projectColumns: Column<Project>[] = [
  linkColumn(paths.project),
  textColumn("VMs", ({ usage }) => usage.vms, 80),
  ...QUOTAS.map((kind): Column<Project> => ({
    header: kind.label,
    cell: (project) => describeUsage(project, kind),
    sortKey: ({ usage }) => usage[kind.key],
  })),
  menuColumn((project) => [
    showVmsAction(project),
    editProjectAction(project),
    encryptionPolicyAction("project", project),
    deleteProjectAction(project),
  ]),
];

export function ProjectsPage() {
  return (
    <Page
      title="Projects"
      description="The owners of VMs, storage and networks, with their usage and quotas."
      actions={
        <CreateButton label="Create project" operation="project_create" dialog={<ProjectForm />} />
      }
    >
      <ObjectList
        noun="project"
        icon={FolderIcon}
        query={useApi("project_list", {}, POLLED)}
        columns={projectColumns}
        empty="Ask an administrator for a role in a project."
      />
    </Page>
  );
}
