//! Takes the snapshots that the state has requested.

use api::import_plans::ImportMethod;
use hostd_state::jobs::imports::ImportReport;
use hostd_sys::timers;
use hostd_vsphere::{PowerState, Vm};

use super::faults::{Problem, Remedy, plan_removed, powered_on};
use super::space::Space;
use super::task::Task;
use super::{Session, identity, lineage, preflight};

const DESCRIPTION: &str = "A limiquantix import needs this snapshot, and removes it afterwards. \
                           Deleting it or an older snapshot can destroy the imported VM's data.";

impl Task {
    pub(super) async fn take_snapshot(&mut self, is_final: bool) -> Result<ImportReport, Problem> {
        let session = self.session()?;
        let client = &session.client;
        let vm = self.locate(&session).await?;
        let name = self.entry.snapshots.last().cloned();
        let name = name.ok_or_else(plan_removed)?;
        if !is_final {
            let space = Space::measure(client, &vm, self).await?;
            space.sustains_copy()?;
        }
        let listed = lineage::settled(client, &vm.id).await?;
        let id = match listed.named(&name) {
            Some(snapshot) => snapshot.id.clone(),
            None => {
                if is_final {
                    self.is_still_off(&vm.state)?;
                }
                if let Err(problem) = preflight::allows_snapshots(client, &vm).await {
                    return self.no_snapshot(&session, &vm, &name, problem).await;
                }
                self.confirm_wanted().await?;
                self.has_requested = true;
                match client.create_snapshot(&vm.id, &name, DESCRIPTION).await {
                    Ok(snapshot) => snapshot.id,
                    Err(error) => {
                        return self.no_snapshot(&session, &vm, &name, error.into()).await;
                    }
                }
            }
        };
        if self.method == ImportMethod::Warm {
            let found = self.lineage(client).await?;
            if is_final {
                self.is_still_off(&found.vm.state)?;
            }
        } else {
            // Once the recorded content is frozen, the source may run.
            let recorded = self.entry.identity.as_ref().ok_or_else(plan_removed)?;
            let disks = client.snapshot_disks(&vm, &id).await?;
            identity::compare_descriptors(&session, &disks, recorded).await?;
            // The next report would start our VM beside a source that was started in an outage.
            if client.vm_state(&vm.id).await?.power != PowerState::Off {
                let problem = Some(powered_on().fault);
                self.report(ImportReport::Watched { problem }).await?;
            }
        }
        Ok(ImportReport::SnapshotTaken)
    }

    /// Gives up, unless waiting can help. The report drops the snapshot's record, so the snapshot
    /// must be known not to exist.
    async fn no_snapshot(
        &mut self,
        session: &Session,
        vm: &Vm,
        name: &str,
        problem: Problem,
    ) -> Result<ImportReport, Problem> {
        let problem = problem.unless_missing();
        if problem.remedy == Remedy::Wait && self.may_retry() {
            return Err(problem);
        }
        if self.has_requested {
            timers::pause(lineage::RECHECK).await;
        }
        let listed = lineage::settled(&session.client, &vm.id).await?;
        match listed.named(name) {
            Some(_) => Err(problem.into_temporary()),
            None => Ok(ImportReport::NoSnapshot(problem.fault)),
        }
    }
}
