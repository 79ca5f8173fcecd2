import { POLLED } from "~/api/queries";
import { Page } from "~/components/Page";
import { QueryView } from "~/components/QueryView";
import { ActionButton } from "~/components/actions";
import { encryptionPolicyAction } from "~/forms/encryption-policy";
import { usePageObject } from "~/hooks/use-page-object";
import { ProjectGrantsCard } from "~/pages/access/grants";
import { paths } from "~/paths";
import { editProjectAction, showVmsAction } from "./project-actions";
import { QuotaStats } from "./quotas";

export function ProjectPage({ id }: { id: string }) {
  const query = usePageObject("project", id, POLLED);
  const project = query.data;
  return (
    <Page
      title={project?.name ?? "Project"}
      parent={{ label: "Projects", href: paths.projects }}
      description={project?.description}
      actions={
        project && (
          <>
            <ActionButton {...showVmsAction(project)} />
            <ActionButton {...encryptionPolicyAction("project", project)} />
            <ActionButton {...editProjectAction(project)} />
          </>
        )
      }
    >
      <QueryView query={query}>
        {(project) => (
          <>
            <QuotaStats project={project} />
            <ProjectGrantsCard project={project.id} />
          </>
        )}
      </QueryView>
    </Page>
  );
}
