//! A host stands for election only while a majority of the voters hears no leader either (Raft's pre-vote: Ongaro's thesis, §9.6).
//!
//! Otherwise one that was cut off would come back in a later term, and whoever leads would have to give way to it: leases are not renewed
//! until there is another leader. One that was removed, and does not know it, would do so again and again.
//!
//! A witness may be slow or far away, so it lets the other hosts try first. It must still be able to
//! win, because it may be the only survivor with the whole log.

use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError, RwLock};
use std::time::Duration;

use api::ids::HostId;
use bytes::Bytes;
use futures_util::future::join_all;
use hostd_state::State;
use hostd_sys::background;
use openraft::ServerState;
use tokio_util::sync::CancellationToken;

use super::forward::Proposer;
use super::types::Membership;
use super::wire;

/// Looks again and again until told to end.
pub(super) async fn run(
    proposer: Proposer,
    state: Arc<RwLock<State>>,
    every: Duration,
    ended: CancellationToken,
) {
    let is_witness = || {
        let state = state.read().unwrap_or_else(PoisonError::into_inner);
        state.is_witness(proposer.me)
    };
    let mut stands = false;
    loop {
        tokio::select! {
            () = ended.cancelled() => return,
            () = background::next_pass(every) => {}
        }
        let mut may = tokio::select! {
            () = ended.cancelled() => return,
            may = may_stand(&proposer) => may,
        };
        if may && !stands && is_witness() {
            tokio::select! {
                () = ended.cancelled() => return,
                () = tokio::time::sleep(proposer.silence_max) => {}
            }
            may = proposer.leader().is_none();
        }
        stands = may;
        proposer.raft.runtime_config().elect(may);
    }
}

async fn may_stand(proposer: &Proposer) -> bool {
    let metrics = proposer.raft.metrics().borrow().clone();
    if metrics.state == ServerState::Leader || proposer.leader().is_some() {
        return false;
    }
    let voters = voter_sets(metrics.membership_config.membership());
    let all: BTreeSet<HostId> = voters.iter().flatten().copied().collect();
    if !all.contains(&proposer.me) {
        return false;
    }
    let asked = all.into_iter().map(|host| async move {
        let leaderless = host == proposer.me || hears_nobody(proposer, host).await;
        leaderless.then_some(host)
    });
    let leaderless = join_all(asked).await.into_iter().flatten().collect();
    is_majority(&voters, &leaderless)
}

/// Whether a host answers, and hears no leader.
async fn hears_nobody(proposer: &Proposer, host: HostId) -> bool {
    let asking = proposer.peers.call(host, wire::LED, Bytes::new());
    match tokio::time::timeout(proposer.silence_max, asking).await {
        Ok(Ok(reply)) => serde_json::from_slice::<bool>(&reply).is_ok_and(|led| !led),
        _ => false,
    }
}

/// The voters: one set, or two while they change.
pub(super) fn voter_sets(membership: &Membership) -> Vec<BTreeSet<HostId>> {
    let sets = membership.get_joint_config().iter();
    sets.map(|set| set.iter().map(|id| HostId::from(*id)).collect())
        .collect()
}

/// Whether these are one by each rule; there are two while the voters change.
pub(super) fn is_majority(voters: &[BTreeSet<HostId>], hosts: &BTreeSet<HostId>) -> bool {
    let by = |set: &BTreeSet<HostId>| set.intersection(hosts).count() > set.len() / 2;
    voters.iter().all(by)
}

#[cfg(test)]
mod tests {
    use super::*;
    use uuid::Uuid;

    #[test]
    fn a_majority_is_one_by_the_old_voters_and_by_the_new_ones() {
        let set = |hosts: &[u128]| hosts.iter().map(|n| HostId(Uuid::from_u128(*n))).collect();
        let (old, new) = (set(&[1, 2, 3]), set(&[3, 4, 5]));
        assert!(is_majority(std::slice::from_ref(&old), &set(&[1, 2])));
        assert!(!is_majority(std::slice::from_ref(&old), &set(&[1, 4, 5])));
        let both = [old, new];
        assert!(!is_majority(&both, &set(&[1, 2, 3])));
        assert!(is_majority(&both, &set(&[2, 3, 4])));
    }
}
