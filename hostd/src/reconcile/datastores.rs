//! Shared-LUN pools: their creation, the metadata ownership, fencing, and leaving after a fence.

use std::sync::Arc;
use std::time::Duration;

use api::ids::{HostId, PoolId, VmId};
use api::vms::VmPhase;
use hostd_state::{Command, State, VmReport};
use tracing::warn;

use super::{Agreed, HostBackends, IDLE, Reconciler, RoundError};
use crate::vms::BackendTypes;
use crate::vms::{Launcher, LocalVm};

/// Failed operations are retried by the clock.
const LOOK: Duration = Duration::from_secs(1);

pub(super) struct DatastoreReconciler<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
}

/// The processes that use a pool, each with its generation if the VM is to restart on this host.
fn users(
    state: &State,
    host: HostId,
    pool: PoolId,
    processes: &[LocalVm],
) -> Vec<(VmId, Option<u64>)> {
    let user = |process: &LocalVm| {
        let vm = state.vm(process.vm)?;
        let restarts = (vm.host, vm.generation) == (host, process.generation)
            && matches!(vm.phase, VmPhase::Running | VmPhase::Paused);
        (!process.has_stopped() && state.vm_uses_pool(vm, pool))
            .then_some((vm.id, restarts.then_some(vm.generation)))
    };
    processes.iter().filter_map(user).collect()
}

impl<A: Agreed, B: BackendTypes> DatastoreReconciler<A, B> {
    async fn kill_users(&self, pool: PoolId) -> Result<(), RoundError> {
        let processes = self.backends.launcher.list();
        let users = (self.agreed).read(|state| users(state, self.host, pool, &processes));
        for (vm, restarts) in users {
            warn!(%vm, %pool, "this host is fenced from the pool; killing the VM's process");
            // Reported first, or the end of the process would count as a shutdown.
            if let Some(generation) = restarts {
                let observed = Command::VmObserved {
                    vm,
                    generation,
                    report: VmReport::LocksLost,
                };
                self.agreed.report(observed).await?;
            }
            self.backends.launcher.kill(vm);
        }
        Ok(())
    }
}

impl<A: Agreed, B: BackendTypes> Reconciler for DatastoreReconciler<A, B> {
    const NAME: &'static str = "datastores";

    async fn round(&self) -> Result<Duration, RoundError> {
        let pools: Vec<(PoolId, bool)> = self.agreed.read(|state| {
            let pools = state.datastores();
            pools
                .map(|(pool, store)| (pool.id, store.to_leave(self.host).is_some()))
                .collect()
        });
        for &(pool, must_leave) in &pools {
            // An error must not start a back-off, which would delay a fence once quorum is back.
            if must_leave && let Err(error) = self.kill_users(pool).await {
                warn!(%pool, %error, "could not end the VMs of a fenced host; retrying");
                continue;
            }
            let commands = self.backends.volumes.datastore(pool).map(|it| it.step());
            for command in commands.unwrap_or_default() {
                if let Err(error) = self.agreed.report(command).await {
                    warn!(%pool, %error, "could not report on a datastore; retrying");
                }
            }
        }
        Ok(if pools.is_empty() { IDLE } else { LOOK })
    }
}
