import { lazy } from "react";
import { Link } from "wouter";
import { vmSubject } from "~/api/availability";
import type { Vm } from "~/api/generated/schema";
import { useAllowed } from "~/api/queries";
import { MigrationDialog } from "~/components/MigrationDialog";
import { Page } from "~/components/Page";
import { PhaseStatus, vmPhase } from "~/components/PhaseStatus";
import { QueryView } from "~/components/QueryView";
import { Tabs } from "~/components/Tabs";
import { ActionButton } from "~/components/actions";
import { ConditionNotice } from "~/components/notices";
import { OtherProjectNotice } from "~/components/ownership";
import { humanize } from "~/format/text";
import { editSettingsAction } from "~/forms/vm-settings/VmSettingsSheet";
import { usePageObject } from "~/hooks/use-page-object";
import { VmMenu } from "~/pages/vms/VmMenu";
import { powerAction } from "~/pages/vms/power-actions";
import { SHUT_DOWN, START } from "~/pages/vms/power-verbs";
import { migrateAction } from "~/pages/vms/vm-actions";
import { paths } from "~/paths";
import { useCurrentVms } from "~/shell/vm-commands";
import { Notice } from "~/ui/Notice";
import { CopyNotices } from "./CopyNotices";
import { VmConsole } from "./VmConsole";
import { VmEvents } from "./VmEvents";
import { VmGuest } from "./VmGuest";
import { VmHardware } from "./VmHardware";
import { VmSummary } from "./VmSummary";

const HistoryCharts = lazy(() => import("~/components/HistoryCharts"));
const DiagnosisCard = lazy(() => import("./DiagnosisCard"));
const VmBackups = lazy(() => import("./VmBackups"));
const VmSnapshots = lazy(() => import("./VmSnapshots"));
const PARENT = { label: "Virtual machines", href: paths.vms };

export function VmPage({ id, tab }: { id: string; tab?: string }) {
  const query = usePageObject("vm", id);
  const vm = query.data;
  const withBackups = useAllowed()("vm_backup_list");
  return (
    <Page
      title={vm?.name ?? "VM"}
      parent={PARENT}
      status={vm && <HeaderStatus vm={vm} />}
      actions={vm && <HeaderActions vm={vm} />}
    >
      <QueryView query={query}>
        {(vm) => (
          <>
            <OtherProjectNotice object={vm} />
            <ConditionNotice condition={vm.condition} remedy={vm.remedy} object={vm.id} />
            <CopyNotices vm={vm} />
            {vm.migration_task && (
              <Notice
                tone="info"
                title="This VM is migrating to another host."
                action={
                  <ActionButton
                    label="Show progress"
                    dialog={<MigrationDialog vm={vm} taskId={vm.migration_task} />}
                  />
                }
              />
            )}
            <Tabs
              current={tab}
              href={(name) => paths.vm(id, name)}
              tabs={{
                summary: <VmSummary vm={vm} />,
                console: <VmConsole vm={vm} />,
                guest: <VmGuest vm={vm} />,
                hardware: <VmHardware vm={vm} />,
                snapshots: <VmSnapshots vm={vm} />,
                ...(withBackups && { backups: <VmBackups vm={vm} /> }),
                charts: (
                  <>
                    <DiagnosisCard vm={vm.id} />
                    <HistoryCharts kind="vm" id={vm.id} />
                  </>
                ),
                events: <VmEvents vm={vm} />,
              }}
            />
          </>
        )}
      </QueryView>
    </Page>
  );
}

function HeaderStatus({ vm }: { vm: Vm }) {
  return (
    <>
      <PhaseStatus phase={vmPhase(vm)} />
      {vm.replica_role && (
        <span className="tag">
          <Link href={paths.search(paths.siteRecovery, vm.name)}>
            Replication: {humanize(vm.replica_role)}
          </Link>
        </span>
      )}
    </>
  );
}

function HeaderActions({ vm }: { vm: Vm }) {
  const subject = vmSubject(vm);
  const main = vm.intent === "running" && vm.phase !== "failed" ? SHUT_DOWN : START;
  useCurrentVms([vm]);
  return (
    <>
      <ActionButton
        subject={subject}
        variant={main === START ? "primary" : undefined}
        {...powerAction(vm, main)}
      />
      <ActionButton subject={subject} {...editSettingsAction(vm)} />
      <ActionButton subject={subject} {...migrateAction(vm)} />
      <VmMenu vms={[vm]} />
    </>
  );
}
