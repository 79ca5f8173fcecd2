//! This host's lease: as long as it has one, its VMs that could also be started elsewhere may run.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::forward::{Ask, Proposer};
use super::outside;
use super::suspending::SelfRenewal;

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
    loop {
        let next = Instant::now() + length / TIMES;
        // Before the question, so that the leader never has to wait for longer than it thinks.
        let began_ms = outside::up_ms();
        tokio::select! {
            () = ended.cancelled() => return,
            asked = proposer.catch_up(Ask::Lease, length / TIMES) => match asked {
                Ok(()) => {
                    let until_ms = began_ms.saturating_add(length_ms);
                    lease.send_replace(until_ms);
                    extend_vms(until_ms);
                }
                Err(error) => {
                    tracing::debug!(%error, "could not renew this host's lease");
                    if let Some(until_ms) = self_renewal.deadline_ms() {
                        extend_vms(until_ms);
                    }
                }
            }
        }
        tokio::select! {
            () = ended.cancelled() => return,
            () = tokio::time::sleep_until(next) => {}
        }
    }
}
