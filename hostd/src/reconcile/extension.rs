//! Extends the layers on shared LUNs ahead of the VM processes that write to them.
//!
//! Each process is asked for its watermarks once a second, and at once when its guest runs out of
//! space. Each VM has a task of its own, so that a hung process or pool delays no other.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, VmId};
use api::vms::DISKS_MAX;
use futures_util::FutureExt;
use hostd_state::{Fault, State};
use hostd_sys::tasks::spawn;
use hostd_sys::{background, lock};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};
use vmm::disk::moving::MoveError;

use super::{Agreed, HostBackends, IDLE, Reconciler, RoundError};
use crate::storage::pools::GrowingDisk;
use crate::vms::BackendTypes;
use crate::vms::{Launcher, VmNotice, VmRequest, VmResponse};

/// How often the VMs are looked at, and so the least time between two checks of one.
const TICK: Duration = Duration::from_millis(250);
const INTERVAL: Duration = Duration::from_secs(1);
const RETRY: Duration = Duration::from_secs(2);
/// A longer pause is reported even if no extension has failed.
const PAUSE_MAX: Duration = Duration::from_secs(30);

/// The fault code of a move or merge that the VM process has aborted.
pub(super) fn failure_code(error: &MoveError, otherwise: FaultCode) -> FaultCode {
    match error {
        MoveError::NotExtended => FaultCode::NoSpace,
        MoveError::Other(_) => otherwise,
    }
}

/// What a VM's process on this host has on shared LUNs.
struct Wanted {
    disks: Vec<GrowingDisk>,
    /// The source of a live migration still extends the layers.
    is_incoming: bool,
}

fn wanted(state: &State, host: HostId, vm: VmId) -> Option<Wanted> {
    let vm = state.vm(vm)?;
    let mut disks = Vec::new();
    for volume in vm.disks.iter().filter_map(|disk| state.volume(disk.volume)) {
        let pools = [volume.pool, volume.moving.as_ref().and_then(|it| it.to)];
        let pools = pools.into_iter().flatten();
        for pool in pools.filter(|pool| state.datastore(*pool).is_some()) {
            disks.push(GrowingDisk {
                pool,
                volume: volume.id,
                size_bytes: volume.wanted_size().bytes()?,
            });
        }
    }
    let migration = vm.migrations.active;
    let is_incoming = migration.is_some_and(|it| it.to == host);
    (!disks.is_empty()).then_some(Wanted { disks, is_incoming })
}

/// What is known about one VM.
#[derive(Default)]
pub(super) struct Watched {
    check: Option<AbortOnDropHandle<Result<(), Fault>>>,
    checked_at: Option<Instant>,
    paused_at: Option<Instant>,
    has_failed: bool,
}

impl Watched {
    /// Takes the result of a check that has ended.
    fn collect(&mut self, vm: VmId) {
        let Some(result) = self.check.as_mut().and_then(|it| it.now_or_never()) else {
            return;
        };
        let fault = result.ok().and_then(Result::err);
        if let Some(fault) = fault.as_ref().filter(|_| !self.has_failed) {
            warn!(%vm, code = fault.code.as_str(), cause = fault.cause, "could not extend a layer");
        }
        (self.check, self.has_failed) = (None, fault.is_some());
        if let Some(fault) = fault {
            background::failed(&fault.cause);
            self.checked_at = Some(Instant::now());
        }
    }

    fn expects_extension(&self) -> bool {
        !self.has_failed && self.paused_at.is_none_or(|at| at.elapsed() < PAUSE_MAX)
    }

    fn is_due(&self, is_incoming: bool) -> bool {
        let is_urgent = is_incoming || self.paused_at.is_some() && self.expects_extension();
        let interval = match (self.has_failed, is_urgent) {
            (true, _) if !is_incoming => RETRY,
            (_, true) => TICK,
            (_, false) => INTERVAL,
        };
        self.check.is_none() && self.checked_at.is_none_or(|at| at.elapsed() >= interval)
    }
}

pub(super) struct LayerExtension<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
    pub(super) watched: Mutex<BTreeMap<VmId, Watched>>,
}

impl<A: Agreed, B: BackendTypes> Reconciler for LayerExtension<A, B> {
    const NAME: &'static str = "layer extension";

    async fn round(&self) -> Result<Duration, RoundError> {
        let (agreed, launcher) = (&self.agreed, &self.backends.launcher);
        let mut watched = lock(&self.watched);
        let mut before = std::mem::take(&mut *watched);
        let has_datastores = agreed.read(|state| state.datastores().next().is_some());
        let processes = if has_datastores {
            launcher.list()
        } else {
            Vec::new()
        };
        for vm in processes
            .iter()
            .filter(|it| !it.has_stopped())
            .map(|it| it.vm)
        {
            let Some(want) = agreed.read(|state| wanted(state, self.host, vm)) else {
                continue;
            };
            let mut it = before.remove(&vm).unwrap_or_default();
            it.collect(vm);
            launcher.notify(vm, VmNotice::ExpectExtension(it.expects_extension()));
            let is_paused = launcher.inspect(vm).is_out_of_space;
            it.paused_at = is_paused.then(|| it.paused_at.unwrap_or_else(Instant::now));
            if it.is_due(want.is_incoming) {
                it.checked_at = Some(Instant::now());
                let task = spawn(check(Arc::clone(&self.backends), vm, want));
                it.check = Some(AbortOnDropHandle::new(task));
            }
            watched.insert(vm, it);
        }
        for vm in before.into_keys() {
            launcher.notify(vm, VmNotice::ExpectExtension(false));
        }
        Ok(if watched.is_empty() { IDLE } else { TICK })
    }
}

/// Fails if a layer needs an extension and did not get it.
async fn check<B: BackendTypes>(
    backends: Arc<HostBackends<B>>,
    vm: VmId,
    want: Wanted,
) -> Result<(), Fault> {
    let (launcher, pools) = (&backends.launcher, &backends.volumes);
    if want.is_incoming {
        for disk in &want.disks {
            pools.refresh_layers(disk.volume).await?;
        }
        // Until the guest runs here, the process writes nothing and may be slow to answer.
        let mut processes = launcher.list().into_iter();
        if !processes.any(|it| it.vm == vm && it.phase == crate::vms::Phase::Running) {
            return Ok(());
        }
    }
    let response = launcher.request(vm, VmRequest::Watermarks).await;
    let watermarks = match response.and_then(VmResponse::watermarks) {
        Ok(watermarks) => watermarks,
        Err(fault) => {
            debug!(%vm, cause = fault.cause, "could not read a VM's watermarks");
            return Ok(());
        }
    };
    let (mut outcome, mut is_extended) = (Ok(()), false);
    // Each disk has a head, and may have the target of a move or merge.
    for used in watermarks.devices.into_iter().take(2 * DISKS_MAX) {
        match pools.extend_layer(&want.disks, used).await {
            Ok(extended) => is_extended |= extended,
            Err(fault) => outcome = Err(fault),
        }
    }
    if is_extended {
        // Resumes a guest that has outrun the extension. Its process also retries by itself.
        drop(launcher.request(vm, VmRequest::Watermarks).await);
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pause_is_hidden_only_while_an_extension_can_be_expected() {
        let now = Some(Instant::now());
        let mut vm = Watched {
            checked_at: now,
            ..Watched::default()
        };
        tokio::time::sleep(TICK).await;
        assert!(!vm.is_due(false) && vm.is_due(true));
        vm.paused_at = now;
        assert!(vm.is_due(false) && vm.expects_extension());
        vm.has_failed = true;
        assert!(!vm.is_due(false) && !vm.expects_extension());
        tokio::time::sleep(PAUSE_MAX).await;
        assert!(vm.is_due(false));
        vm.has_failed = false;
        assert!(!vm.expects_extension());
    }
}
