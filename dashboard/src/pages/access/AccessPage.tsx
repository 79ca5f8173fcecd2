import { Page } from "~/components/Page";
import { CreateButton } from "~/components/actions";
import { SectionTabs } from "~/shell/SectionTabs";
import { GrantList, grantAction } from "./grants";
import { createGroupAction, GroupList } from "./groups";
import { createRoleAction, RoleList } from "./roles";

function section(tab?: string) {
  if (tab === "roles") return { title: "Roles", create: createRoleAction, List: RoleList };
  if (tab === "groups") return { title: "Groups", create: createGroupAction, List: GroupList };
  return { title: "Grants", create: grantAction(), List: GrantList };
}

export function AccessPage({ tab }: { tab?: string }) {
  const { title, create, List } = section(tab);
  return (
    <Page
      title={title}
      description="Who holds which role on the cluster, a project or a VM."
      actions={<CreateButton {...create} />}
    >
      <SectionTabs current={title} />
      <List />
    </Page>
  );
}
