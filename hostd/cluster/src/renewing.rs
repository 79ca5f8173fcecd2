//! This host's lease: as long as it has one, its VMs that could also be started elsewhere may run.

use std::time::Duration;

use hostd_sys::background;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::forward::{Ask, Proposer, has_seen};
use super::outside;
use super::suspending::SelfRenewal;
use super::types::LogId;

/// It is renewed so many times before it is over.
const TIMES: u32 = 5;

/// Renews it until told to end. Told is until when it is, by `vmm::lease::now_ms`: only once this host's state has all that was agreed on
/// before, so that whoever looks at that afterwards knows what is still wanted here.
///
/// `lease` has only the leader's grants. `vm_lease` is also extended while failover is suspended.
pub(super) async fn run(
    proposer: Proposer,
    length: Duration,
    lease: watch::Sender<u64>,
    (vm_lease, self_renewal): (watch::Sender<u64>, SelfRenewal),
    ended: CancellationToken,
) {
    let length_ms = u64::try_from(length.as_millis()).unwrap_or(u64::MAX);
    let extend_vms = |until_ms: u64| vm_lease.send_modify(|old| *old = until_ms.max(*old));
    // Grants wait here for their entries, while later requests show the leader that the host is
    // alive. A host that is a whole lease behind has paused its VMs. It then finds the queue full
    // and stops asking, so that they can fail over.
    let (grants, mut granted) = mpsc::channel::<(LogId, u64)>(TIMES as usize);
    let extending = async {
        while let Some((entry, until_ms)) = granted.recv().await {
            if has_seen(&proposer.raft, entry, None).await {
                lease.send_replace(until_ms);
                extend_vms(until_ms);
            }
        }
    };
    let asking = async {
        loop {
            let next = Instant::now() + length / TIMES;
            // Before the question, so that the leader never has to wait for longer than it thinks.
            let until_ms = outside::up_ms().saturating_add(length_ms);
            if let Ok(place) = grants.try_reserve() {
                match proposer.ask(Ask::Lease, length / TIMES).await {
                    Ok(entry) => place.send((entry, until_ms)),
                    Err(error) => {
                        background::failed(&error);
                        tracing::debug!(%error, "could not renew this host's lease");
                    }
                }
            } else {
                background::failed(&"this host's state is a whole lease behind");
            }
            background::end_pass(length / TIMES);
            tokio::time::sleep_until(next).await;
            let is_renewed = *lease.borrow() >= until_ms;
            if !is_renewed && let Some(deadline_ms) = self_renewal.deadline_ms() {
                extend_vms(deadline_ms);
            }
        }
    };
    let advancing = async {
        loop {
            let until_ms = self_renewal.advanced_ms().await;
            extend_vms(until_ms);
        }
    };
    tokio::select! {
        biased;
        () = ended.cancelled() => {}
        () = extending => {}
        () = asking => {}
        () = advancing => {}
    }
}
