//! VMs whose state goes to disk, and the files that are left of them.

use api::ids::VmId;
use hostd_state::records::encryption::KeyOwner;
use hostd_state::{Command, Fault, VmReport};
use tracing::warn;

use super::vms::VmLoop;
use super::{Agreed, RoundError};
use crate::storage::pools::HostVolumes;
use crate::vms::BackendTypes;
use crate::vms::{Launcher, VmNotice};

impl<A: Agreed, B: BackendTypes> VmLoop<A, B> {
    /// Has a VM's process write its state. One that an earlier daemon has asked already holds the file, and is waited for.
    pub(super) async fn suspend(&self, vm: VmId, generation: u64) -> Result<(), RoundError> {
        let (volumes, launcher) = (&self.backends.volumes, &self.backends.launcher);
        Ok(save(volumes, launcher, (vm, generation)).await?)
    }

    /// Its state was not written, and its process goes on.
    pub(super) async fn not_suspended(
        &self,
        vm: VmId,
        generation: u64,
        fault: Fault,
    ) -> Result<(), RoundError> {
        warn!(%vm, generation, code = fault.code.as_str(), cause = fault.cause, "could not suspend a VM");
        self.backends.volumes.remove_state(vm, generation).await?;
        let report = VmReport::NotSuspended(fault);
        self.agreed
            .report(Command::VmObserved {
                vm,
                generation,
                report,
            })
            .await?;
        self.backends.launcher.notify(vm, VmNotice::AcknowledgeSave);
        Ok(())
    }

    /// Removes all states of a VM that goes.
    pub(super) async fn remove_states(&self, gone: VmId) -> Result<(), RoundError> {
        for (vm, generation) in self.backends.volumes.states().await? {
            if vm == gone {
                self.backends.volumes.remove_state(vm, generation).await?;
            }
        }
        Ok(())
    }
}

/// Asks a VM's process to write its state and exit.
async fn save(
    volumes: &HostVolumes,
    launcher: &impl Launcher,
    (vm, generation): (VmId, u64),
) -> Result<(), Fault> {
    let key = volumes.key(KeyOwner::Vm(vm))?;
    let to = volumes.create_state(vm, generation).await?;
    // The key must be the one whose label is now stored. Otherwise the next round retries.
    if key == volumes.key(KeyOwner::Vm(vm))? {
        launcher.notify(vm, VmNotice::Save(to, key));
    }
    Ok(())
}
