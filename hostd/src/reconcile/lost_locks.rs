//! Restarts the VMs whose NFS locks have expired, because their disks fail from then on.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::ids::{HostId, PoolId, VmId};
use api::pools::PoolPhase;
use api::vms::VmPhase;
use hostd_state::{Command, State, VmReport};
use hostd_sys::tasks::spawn_blocking;
use hostd_sys::{background, lock};
use tracing::warn;

use super::{Agreed, HostBackends, IDLE, Reconciler, RoundError};
use crate::storage::lost_locks::has_lost_lock;
use crate::vms::BackendTypes;
use crate::vms::Launcher;
use crate::workers::Workers;

/// The VMs that run on this host, with their generations, by each reachable pool that they use.
fn users(state: &State, host: HostId) -> BTreeMap<PoolId, BTreeMap<VmId, u64>> {
    let mut users: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
    let here = state.vms().filter(|vm| vm.host == host);
    for vm in here.filter(|vm| matches!(vm.phase, VmPhase::Running | VmPhase::Paused)) {
        let pools = vm
            .disks
            .iter()
            .filter_map(|disk| state.pool(state.volume(disk.volume)?.pool?));
        for pool in pools.filter(|pool| pool.phase_on(host) == PoolPhase::Ready) {
            users
                .entry(pool.id)
                .or_default()
                .insert(vm.id, vm.generation);
        }
    }
    users
}

/// Checks each pool in its own task, so that a server that hangs blocks only one thread.
pub(super) struct LostLocks<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
    pub(super) checks: Mutex<Workers<'static, PoolId>>,
}

impl<A: Agreed, B: BackendTypes> Reconciler for LostLocks<A, B> {
    const NAME: &'static str = "lost locks";

    async fn round(&self) -> Result<Duration, RoundError> {
        let mut checks = lock(&self.checks);
        checks.reap();
        for (pool, vms) in self.agreed.read(|state| users(state, self.host)) {
            let processes = vms.into_iter().filter_map(|(vm, generation)| {
                Some((vm, generation, self.backends.launcher.inspect(vm).pid?))
            });
            checks.spawn(pool, check(self.agreed.clone(), pool, processes.collect()));
        }
        Ok(IDLE)
    }
}

async fn check(agreed: impl Agreed, pool: PoolId, processes: Vec<(VmId, u64, u32)>) {
    for (vm, generation, pid) in processes {
        match spawn_blocking(move || has_lost_lock(pid, pool)).await {
            Ok(Ok(true)) => {
                warn!(%vm, %pool, "the NFS server released the VM's locks; restarting the VM");
                let report = VmReport::LocksLost;
                if let Err(error) = agreed
                    .report(Command::VmObserved {
                        vm,
                        generation,
                        report,
                    })
                    .await
                {
                    background::failed(&error);
                    warn!(%vm, %error, "could not report lost locks; retrying");
                }
            }
            Ok(Err(error)) => {
                background::failed(&error);
                warn!(%vm, %pool, %error, "could not check the VM's locks");
            }
            Ok(Ok(false)) | Err(_) => {}
        }
    }
}
