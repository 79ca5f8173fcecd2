import { lazy } from "react";
import { Route, Switch } from "wouter";
import { NotFoundPage } from "~/pages/NotFoundPage";
import { TasksPage } from "~/pages/TasksPage";
import { TimelinePage } from "~/pages/TimelinePage";
import { NetworksPage } from "~/pages/networks/NetworksPage";
import { OverviewPage } from "~/pages/overview/OverviewPage";
import { ProjectPage } from "~/pages/projects/ProjectPage";
import { ProjectsPage } from "~/pages/projects/ProjectsPage";
import { VmPage } from "~/pages/vm/VmPage";
import { VmsPage } from "~/pages/vms/VmsPage";
import { VolumesPage } from "~/pages/volumes/VolumesPage";
import { paths } from "./paths";

// Loaded on demand, which keeps the first load small.
const AccessPage = lazy(async () => ({
  default: (await import("~/pages/access/AccessPage")).AccessPage,
}));
const AlertsPage = lazy(async () => ({
  default: (await import("~/pages/alerts/AlertsPage")).AlertsPage,
}));
const BackupsPage = lazy(async () => ({
  default: (await import("~/pages/backups/BackupsPage")).BackupsPage,
}));
const BackupFilesPage = lazy(async () => ({
  default: (await import("~/pages/backups/BackupFilesPage")).BackupFilesPage,
}));
const SchedulesPage = lazy(async () => ({
  default: (await import("~/pages/SchedulesPage")).SchedulesPage,
}));
const SiteRecoveryPage = lazy(async () => ({
  default: (await import("~/pages/sites/SiteRecoveryPage")).SiteRecoveryPage,
}));
const ImportsPage = lazy(async () => ({
  default: (await import("~/pages/imports/ImportsPage")).ImportsPage,
}));
const ImportCreatePage = lazy(async () => ({
  default: (await import("~/pages/import-create/ImportCreatePage")).ImportCreatePage,
}));
const PlanPage = lazy(async () => ({
  default: (await import("~/pages/imports/PlanPage")).PlanPage,
}));
const SourcePage = lazy(async () => ({
  default: (await import("~/pages/imports/SourcePage")).SourcePage,
}));
const UpdatePage = lazy(async () => ({
  default: (await import("~/pages/update/UpdatePage")).UpdatePage,
}));
const HostsPage = lazy(async () => ({
  default: (await import("~/pages/hosts/HostsPage")).HostsPage,
}));
const HostPage = lazy(async () => ({ default: (await import("~/pages/host/HostPage")).HostPage }));
const PoolPage = lazy(async () => ({ default: (await import("~/pages/pools/PoolPage")).PoolPage }));
const PoolsPage = lazy(async () => ({
  default: (await import("~/pages/pools/PoolsPage")).PoolsPage,
}));
const LocalStoragePage = lazy(async () => ({
  default: (await import("~/pages/pools/LocalStoragePage")).LocalStoragePage,
}));
const VerificationPage = lazy(async () => ({
  default: (await import("~/pages/VerificationPage")).VerificationPage,
}));
const AuditPage = lazy(async () => ({ default: (await import("~/pages/AuditPage")).AuditPage }));
const BalancingPage = lazy(async () => ({
  default: (await import("~/pages/BalancingPage")).BalancingPage,
}));
const NetworkPage = lazy(async () => ({
  default: (await import("~/pages/networks/NetworkPage")).NetworkPage,
}));
const RoutersPage = lazy(async () => ({
  default: (await import("~/pages/routers/RoutersPage")).RoutersPage,
}));
const SecurityGroupsPage = lazy(async () => ({
  default: (await import("~/pages/SecurityGroupsPage")).SecurityGroupsPage,
}));
const TemplatesPage = lazy(async () => ({
  default: (await import("~/pages/TemplatesPage")).TemplatesPage,
}));
const ImagesPage = lazy(async () => ({ default: (await import("~/pages/ImagesPage")).ImagesPage }));
const TrashPage = lazy(async () => ({ default: (await import("~/pages/TrashPage")).TrashPage }));
const TokensPage = lazy(async () => ({ default: (await import("~/pages/TokensPage")).TokensPage }));
const UsersPage = lazy(async () => ({ default: (await import("~/pages/UsersPage")).UsersPage }));
const ResourcePoolsPage = lazy(async () => ({
  default: (await import("~/pages/ResourcePoolsPage")).ResourcePoolsPage,
}));
const VmCreatePage = lazy(async () => ({
  default: (await import("~/pages/vm-create/VmCreatePage")).VmCreatePage,
}));
const SettingsPage = lazy(async () => ({
  default: (await import("~/pages/settings/SettingsPage")).SettingsPage,
}));

/** The dashboard's table of contents. */
export function Routes() {
  return (
    <Switch>
      <Route path={paths.overview} component={OverviewPage} />
      <Route path={paths.tasks} component={TasksPage} />
      <Route path={paths.alerts} component={AlertsPage} />
      <Route path={paths.timeline} component={TimelinePage} />
      <Route path={paths.vms} component={VmsPage} />
      <Route path={paths.vmCreate} component={VmCreatePage} />
      <Route path="/vms/:id/:tab?">
        {({ id, tab }) => <VmPage id={decodeURIComponent(id)} tab={tab} />}
      </Route>
      <Route path={paths.templates} component={TemplatesPage} />
      <Route path={paths.importCreate} component={ImportCreatePage} />
      <Route path="/imports/plans/:id">
        {({ id }) => <PlanPage id={decodeURIComponent(id)} />}
      </Route>
      <Route path="/imports/sources/:id">
        {({ id }) => <SourcePage key={id} id={decodeURIComponent(id)} />}
      </Route>
      <Route path="/imports/:tab?">{({ tab }) => <ImportsPage tab={tab} />}</Route>
      <Route path={paths.hosts} component={HostsPage} />
      <Route path={paths.update} component={UpdatePage} />
      <Route path="/hosts/:id/:tab?">
        {({ id, tab }) => <HostPage id={decodeURIComponent(id)} tab={tab} />}
      </Route>
      <Route path={paths.resourcePools} component={ResourcePoolsPage} />
      <Route path={paths.schedules} component={SchedulesPage} />
      <Route path={paths.balancing} component={BalancingPage} />
      <Route path={paths.pools} component={PoolsPage} />
      <Route path="/pools/local/:id">
        {({ id }) => <LocalStoragePage id={decodeURIComponent(id)} />}
      </Route>
      <Route path="/pools/:id">{({ id }) => <PoolPage id={decodeURIComponent(id)} />}</Route>
      <Route path={paths.volumes} component={VolumesPage} />
      <Route path={paths.images} component={ImagesPage} />
      <Route path={paths.trash} component={TrashPage} />
      <Route path="/backups/:id/files">
        {({ id }) => <BackupFilesPage id={decodeURIComponent(id)} />}
      </Route>
      <Route path="/backups/:tab?">{({ tab }) => <BackupsPage tab={tab} />}</Route>
      <Route path="/site-recovery/*?" component={SiteRecoveryPage} />
      <Route path={paths.networks} component={NetworksPage} />
      <Route path="/networks/:id">{({ id }) => <NetworkPage id={decodeURIComponent(id)} />}</Route>
      <Route path={paths.securityGroups} component={SecurityGroupsPage} />
      <Route path={paths.routers} component={RoutersPage} />
      <Route path={paths.projects} component={ProjectsPage} />
      <Route path="/projects/:id">{({ id }) => <ProjectPage id={decodeURIComponent(id)} />}</Route>
      <Route path="/access/:tab?">{({ tab }) => <AccessPage tab={tab} />}</Route>
      <Route path={paths.users} component={UsersPage} />
      <Route path={paths.tokens} component={TokensPage} />
      <Route path={paths.verification} component={VerificationPage} />
      <Route path={paths.audit} component={AuditPage} />
      <Route path={paths.settings} component={SettingsPage} />
      <Route component={NotFoundPage} />
    </Switch>
  );
}
