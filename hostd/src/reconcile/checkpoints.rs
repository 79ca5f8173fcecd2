//! Carries the change logs of a VM's disks from one process to the next on this host.

use api::ids::VmId;
use api::vms::VmExit;
use hostd_state::{Fault, State};
use tracing::warn;

use super::Agreed;
use crate::storage::checkpoints::{LockedStore, Logs, Stamp};
use crate::storage::error::StorageError;
use crate::storage::pools::HostVolumes;
use crate::vms::plan::disk_id;
use crate::vms::{Launcher, OpenedVm, Phase, VmPlan, VmRequest, VmResponse};

/// Stores the logs of a process that has exited. Must precede the report of the exit: until then,
/// the state lets nothing else write to the volumes.
pub(crate) async fn keep(
    agreed: &impl Agreed,
    launcher: &impl Launcher,
    volumes: &HostVolumes,
    (vm, generation): (VmId, u64),
) {
    let logs = launcher.request(vm, VmRequest::Checkpoints).await;
    let Ok(VmResponse::Checkpoints(Some(mut closed))) = logs else {
        return;
    };
    let stamp = agreed.read(|state| stamp_of_run(state, vm, generation));
    let Some(mut stamp) = stamp else { return };
    let is_reset = Phase::Ended(VmExit::GuestReset);
    if agreed.read(|state| state.vm(vm).is_some_and(|it| it.restart_after_stop))
        || (launcher.list().iter()).any(|it| it.vm == vm && it.phase == is_reset)
    {
        stamp = stamp.across_reboot();
    }
    let log = |volume| Some((volume, closed.remove(&disk_id(volume))?));
    let logs: Logs = stamp.volumes().filter_map(log).collect();
    if let Err(fault) = with(volumes, move |store| store.save(vm, stamp, logs)).await {
        warn!(%vm, cause = fault.cause, "could not save a VM's checkpoints; its next backup reads everything");
    }
}

/// Moves the stored logs into `opened`, if the VM's previous run left them.
pub(super) async fn take(
    agreed: &impl Agreed,
    volumes: &HostVolumes,
    plan: &VmPlan,
    mut opened: OpenedVm,
) -> Result<OpenedVm, Fault> {
    let vm = plan.vm;
    let stamp = agreed.read(|state| stamp_of_run(state, vm, plan.generation));
    let ids: Vec<_> = plan.disks.iter().map(|disk| disk.volume).collect();
    with(volumes, move |store| {
        if let Some(mut stamp) = stamp {
            stamp.generation = stamp.generation.saturating_sub(1);
            let tops = opened.disks.iter().map(|disk| &disk.volume);
            let logs = store.load(vm, &stamp, ids.into_iter().zip(tops));
            let logs = logs
                .into_iter()
                .map(|(volume, it)| (disk_id(volume), it.log));
            opened.checkpoints = logs.collect();
        }
        store.remove(vm).map(|()| opened)
    })
    .await
}

/// Removes the logs of a deleted VM.
pub(super) async fn remove(volumes: &HostVolumes, vm: VmId) -> Result<(), Fault> {
    with(volumes, move |store| store.remove(vm)).await
}

fn stamp_of_run(state: &State, vm: VmId, generation: u64) -> Option<Stamp> {
    let vm = state.vm(vm)?;
    let is_current = vm.generation == generation && vm.is_up() && vm.snapshots.work.is_none();
    is_current.then(|| Stamp::of(state, vm))
}

async fn with<T: Send + 'static>(
    volumes: &HostVolumes,
    work: impl FnOnce(LockedStore<'_>) -> Result<T, StorageError> + Send + 'static,
) -> Result<T, Fault> {
    let store = volumes.checkpoint_store().clone();
    let done = hostd_sys::tasks::spawn_blocking(move || work(store.lock())).await;
    Ok(done.unwrap_or(Err(StorageError::Worker))?)
}
