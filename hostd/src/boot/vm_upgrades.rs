//! Moves running VMs to the VMM of this daemon's version.

use std::io;
use std::time::Duration;

use api::ids::{HostId, VmId};
use api::vms::VmPhase;
use api::{ApiError, ErrorCode};
use hostd_state::{State, VmRecord};
use hostd_sys::timers;
use serde::{Deserialize, Serialize};
use tracing::warn;

use crate::cluster::Cluster;
use crate::vms::VmProcesses;

/// Outlives the daemon, but not a reboot.
const FILE: &str = "/run/lqx/vm-upgrades.json";
/// A VM can be busy, or still without a lease from the new daemon.
const ATTEMPTS: u32 = 3;
const RETRY_AFTER: Duration = Duration::from_secs(2);

/// The progress of the VMs' upgrades after a live update.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct VmUpgrades {
    pub(super) pending: Vec<VmId>,
    pub(super) failed: Vec<String>,
}

impl VmUpgrades {
    pub(super) fn plan(state: &State, host: HostId) -> Self {
        let vms = state.vms().filter(|vm| runs_on(vm, host));
        Self {
            pending: vms.map(|vm| vm.id).collect(),
            failed: Vec::new(),
        }
    }

    /// Empty unless this boot has had a live update.
    pub(super) fn read() -> Self {
        serde_json::from_slice(&std::fs::read(FILE).unwrap_or_default()).unwrap_or_default()
    }

    pub(super) fn write(&self) -> io::Result<()> {
        hostd_sys::write_durably(FILE.as_ref(), &serde_json::to_vec(self)?)
    }

    /// Upgrades the pending VMs, one at a time.
    pub(super) async fn run(mut self, cluster: &Cluster, host: HostId, vms: &dyn VmProcesses) {
        while let Some(id) = self.pending.pop() {
            for attempt in 1..=ATTEMPTS {
                let found = cluster.read(|state| {
                    let vm = state.vm(id).filter(|vm| runs_on(vm, host))?;
                    Some((vm.name.to_string(), check(state, vm)))
                });
                let Some((name, checked)) = found else { break };
                let upgraded = match checked {
                    Ok(()) => vms.renew(id).await,
                    Err(refusal) => Err(refusal.message),
                };
                match upgraded {
                    Ok(_) => break,
                    Err(cause) if attempt == ATTEMPTS => {
                        self.failed.push(format!("{name}: {cause}"))
                    }
                    Err(_) => timers::pause(RETRY_AFTER).await,
                }
            }
            if let Err(error) = self.write() {
                warn!(%error, "could not save the progress of the VM upgrades");
            }
        }
    }
}

/// Refuses a live upgrade that would interrupt a copy or a backup of the VM's disks.
pub(crate) fn check(state: &State, vm: &VmRecord) -> Result<(), ApiError> {
    state.has_complete_disks(vm)?;
    check_no_backup(state, vm)
}

/// Refuses while the VM is being backed up.
pub(crate) fn check_no_backup(state: &State, vm: &VmRecord) -> Result<(), ApiError> {
    let Some(job) = state.running_backup(vm.id) else {
        return Ok(());
    };
    let message = format!("VM `{}` cannot be live-upgraded during its backup", vm.name);
    let hint = format!("wait for task {}, or cancel it", job.task);
    Err(ApiError::new(ErrorCode::WrongPhase, message, hint))
}

fn runs_on(vm: &VmRecord, host: HostId) -> bool {
    vm.host == host
        && matches!(
            vm.phase,
            VmPhase::Starting | VmPhase::Running | VmPhase::Paused
        )
}
