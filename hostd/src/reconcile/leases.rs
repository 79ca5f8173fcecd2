//! Leases: this host's VM processes may go on for as long as it may, if they are still wanted here.
//!
//! Without a lease this host hears nothing of the cluster, but perhaps of a shared pool: who wants to start a VM elsewhere, and finds
//! its files locked, leaves a claim there. A generation that is higher than the one that stands here was agreed on, so it stands for nothing.

use std::sync::Arc;
use std::time::Duration;

use api::ids::{HostId, VmId};
use futures_util::future::join_all;
use hostd_state::State;
use tracing::warn;
use vmm::lease::now_ms;

use super::{Agreed, HostBackends, IDLE, Reconciler, RoundError};
use crate::vms::BackendTypes;
use crate::vms::leases::extended;
use crate::vms::{Launcher, LocalVm, Phase, VmRequest};

/// How often to look for claims while processes stand here.
const LOOK: Duration = Duration::from_secs(3);

/// Extends leases, each time that this host's own is renewed.
#[derive(Debug)]
pub struct LeaseLoop<A, B: BackendTypes> {
    pub(super) agreed: A,
    pub(super) host: HostId,
    pub(super) backends: Arc<HostBackends<B>>,
}

/// The processes that stand when this host's lease is over.
fn standing(state: &State, have: Vec<LocalVm>) -> Vec<LocalVm> {
    let stands = |have: &LocalVm| {
        let leased = state.vm(have.vm).is_some_and(|vm| vm.leased);
        leased && !matches!(have.phase, Phase::Ended(_))
    };
    have.into_iter().filter(stands).collect()
}

impl<A: Agreed, B: BackendTypes> Reconciler for LeaseLoop<A, B> {
    const NAME: &'static str = "leases";

    async fn round(&self) -> Result<Duration, RoundError> {
        let mut lease = self.agreed.lease();
        let until_ms = *lease.borrow_and_update();
        let launcher = &self.backends.launcher;
        let have = launcher.list();
        let extended = |state: &State| extended(state, self.host, until_ms, &have);
        let extended = self.agreed.read(extended);
        // All at once: one that does not answer is no reason for another to stand still.
        let told = extended.into_iter();
        join_all(told.map(|(vm, until)| launcher.request(vm, VmRequest::ExtendLease(until)))).await;
        if now_ms() < until_ms {
            return Ok(IDLE);
        }
        let standing = self.agreed.read(|state| standing(state, have));
        if standing.is_empty() {
            return Ok(IDLE);
        }
        let claims = tokio::select! {
            claims = self.backends.volumes.claims() => claims?,
            // It does not wait for a server that is silent.
            _ = lease.changed() => return Ok(LOOK),
        };
        for LocalVm { vm, generation, .. } in standing {
            let is_later = |claim: &&(VmId, u64)| claim.0 == vm && claim.1 > generation;
            if let Some((_, by)) = claims.iter().find(is_later) {
                warn!(%vm, generation, by, "a paused VM was reassigned to another host; killing its local process");
                launcher.kill(vm);
            }
        }
        Ok(LOOK)
    }
}
