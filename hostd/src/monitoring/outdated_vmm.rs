//! A VMM before 0.3.0 can lose writes to a qcow2 overlay when its NFS server fills up.
//!
//! Such a process exists only on a host that still runs that release, because updates before 0.4.0
//! reboot. A live upgrade therefore cannot help, and the state machine, which that host shares,
//! cannot refuse anything new.

use api::events::Noun;
use api::monitoring::{Alert, Severity};
use api::pools::PoolKind;
use api::{ApiError, ErrorCode};
use hostd_state::volumes::VolumeRecord;
use hostd_state::{Feature, State, VmRecord};

use super::alerts::{about, alert};

const HINT: &str = "migrate the VM to an updated host, or update its host";

/// The alert for a VM that already writes to such an overlay.
pub fn overlay_alert(state: &State, vm: &VmRecord) -> Option<Alert> {
    let is_overlay = |it: &VolumeRecord| it.files.head() != 0 || it.linked_to().is_some();
    let message = risk(state, vm, is_overlay)?;
    let alert = alert("vmm_outdated", Severity::Warning, message, HINT);
    Some(about(alert, Noun::Vm, vm.id.0, &vm.name))
}

/// Refuses a snapshot that would create such an overlay.
pub(crate) fn check_snapshot(state: &State, vm: &VmRecord) -> Result<(), ApiError> {
    let refuse = |message| Err(ApiError::new(ErrorCode::WrongPhase, message, HINT));
    risk(state, vm, |_| true).map_or(Ok(()), refuse)
}

fn risk(state: &State, vm: &VmRecord, is_overlay: fn(&VolumeRecord) -> bool) -> Option<String> {
    let version = &state.host(vm.host)?.version;
    let is_old =
        !state.has(Feature::VmmFixes) && ["0.1.", "0.2."].iter().any(|it| version.starts_with(it));
    let is_on_nfs = |volume: &VolumeRecord| {
        let pool = volume.pool.and_then(|pool| state.pool(pool));
        pool.is_some_and(|pool| matches!(pool.kind, PoolKind::Nfs { .. }))
    };
    let written = vm.disks.iter().filter(|disk| !disk.read_only);
    let mut volumes = written.filter_map(|disk| state.volume(disk.volume));
    (is_old && vm.is_up() && volumes.any(|it| is_on_nfs(it) && is_overlay(it))).then(|| {
        format!(
            "VM `{}` runs on version {version}, which can lose writes to a snapshotted disk or a \
             linked clone if the NFS server fills up",
            state.qualified_name(vm)
        )
    })
}
