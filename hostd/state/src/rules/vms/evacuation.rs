//! How a VM can leave a host in maintenance mode, or why it stays.

use api::FaultCode;
use api::condition::Condition;
use api::ids::HostId;

use super::failover;
use super::migration::verdict::{self, Reserve};
use super::migration::{self};
use crate::records::hosts::Maintenance;
use crate::records::{Fault, Refused, State, VmRecord};
use crate::rules::{backups, can};

impl VmRecord {
    pub(crate) fn leaves_from(&self, host: HostId) -> bool {
        self.leaving.is_some_and(|leaving| leaving.from == host)
            || self.migrations.active.is_some_and(|it| it.from == host)
    }
}

/// The VM as it will be once it is suspended.
pub(crate) fn suspended(vm: &VmRecord) -> VmRecord {
    VmRecord {
        on_disk: Some(vm.generation),
        ..vm.clone()
    }
}

/// Where a VM that runs could go on.
pub(crate) fn way_out(state: &State, vm: &VmRecord) -> Result<HostId, Refused> {
    can::save(state, vm)?;
    let suspended = suspended(vm);
    state.roams(&suspended)?;
    if let Some(host) = state.host(vm.host) {
        state.reaches_pools(vm, host)?;
    }
    failover::refuge(state, &suspended, vm.host)
}

/// The VMs that have not left a host in maintenance: those that are up there, and the one that does not run elsewhere yet.
pub(crate) fn left(state: &State, host: HostId) -> impl Iterator<Item = &VmRecord> {
    let here = move |vm: &&VmRecord| (vm.host == host && vm.is_up()) || vm.leaves_from(host);
    state.vms().filter(here)
}

/// Why a VM has not left a host in maintenance.
pub(crate) fn why(
    state: &State,
    vm: &VmRecord,
    host: HostId,
    maintenance: &Maintenance,
) -> Condition {
    if let Some(why) = maintenance.stay.get(&vm.id) {
        return why.clone();
    }
    if vm.leaves_from(host)
        && let Some(why) = vm.leaves()
    {
        return why;
    }
    if let Some(why) = backups::evacuation_condition(state, vm, maintenance.since)
        && (is_live(state, vm) || way_out(state, vm).is_ok())
    {
        return why;
    }
    if is_live(state, vm) {
        return migration_status(state, vm).condition(maintenance.since);
    }
    let (code, cause, next) = match (state.roams(vm), state.roams(&suspended(vm))) {
        (Err(bound), _) => (
            FaultCode::BoundToHost,
            bound.message,
            "stop the VM before powering off the host",
        ),
        (Ok(()), Err(_)) => (
            FaultCode::BoundToHost,
            "the VM has no volume, so its state cannot be saved to a shared pool".to_owned(),
            "reboot the VM to restart it on another suitable host, or stop it",
        ),
        (Ok(()), Ok(())) => match way_out(state, vm) {
            Ok(_) => (
                FaultCode::WaitsToLeave,
                "the VM is waiting for other evacuations, or for its images to be copied"
                    .to_owned(),
                "the VM will be evacuated automatically",
            ),
            Err(refused) => (
                FaultCode::WaitsToLeave,
                refused.message,
                "the VM will be evacuated as soon as possible; stop it if you do not want to wait",
            ),
        },
    };
    let fault = Fault::new(code, cause, next);
    fault.condition(maintenance.since)
}

/// Whether the VM is evacuated by live migration.
pub(crate) fn is_live(state: &State, vm: &VmRecord) -> bool {
    verdict::is_portable(state, vm).is_ok()
}

/// Why a VM that is evacuated live is still on its host.
pub(crate) fn migration_status(state: &State, vm: &VmRecord) -> Fault {
    let mut next = "wait for the automatic migration, or stop the VM".to_owned();
    let (code, cause) = match verdict::destination(state, vm, None, Reserve::Use) {
        _ if vm.migrations.active.is_some() => (
            FaultCode::LeavingHost,
            "the VM is being live-migrated".to_owned(),
        ),
        Ok(_) => (
            FaultCode::WaitsToLeave,
            "other VMs migrate first".to_owned(),
        ),
        Err(refused) => {
            let mut copied = verdict::local_volumes(state, vm).chain(migration::volumes(state, vm));
            if copied.next().is_some() {
                next = "the VM migrates as soon as a host can take it and its local disks; \
                        moving the disks to a shared pool or stopping the VM also helps"
                    .to_owned();
            }
            (FaultCode::WaitsToLeave, refused.message)
        }
    };
    Fault::new(code, cause, next)
}
