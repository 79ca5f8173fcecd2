//! Who takes part in Raft follows from the agreed state: every host that others can reach is a member, and some of them
//! vote. The leader compares the two and changes one thing at a time; there is no other way in or out.
//!
//! Raft's membership carries where each member is reached and by which key, as the state had it last: a host that was
//! removed from the state may be needed to agree on letting it go.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use api::hosts::Voting;
use api::ids::HostId;
use api::names::Name;
use hostd_state::State;
use hostd_state::records::hosts::Peer;
use openraft::{BasicNode, ChangeMembers};

use super::types::{Member, Membership, Metrics, Raft};

/// Longest a change may take: it is agreed on like anything else.
const CHANGE_WITHIN: Duration = Duration::from_secs(10);
/// A learner that lacks no more than so many entries may vote.
const BEHIND_MAX: u64 = 100;

/// A host, as far as voting goes.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Standing {
    /// Where others reach it; `None` if it has not told yet.
    peer: Option<Peer>,
    /// The leader does not hear it.
    silent: bool,
    /// It has nearly all of the log.
    caught_up: bool,
    /// What it may fail with.
    zone: Option<Name>,
    /// It has no VMs or storage.
    witness: bool,
}

/// One step from Raft's membership towards what the state wants.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Change {
    /// A host is a member, and reached there. A new one learns.
    Reach(HostId, Peer),
    /// These vote from now on, and the other members learn.
    Vote(BTreeSet<HostId>),
    /// The host was removed.
    Forget(HostId),
}

/// How many vote: more make each decision slower, fewer survive fewer failures.
fn voters_max(hosts: usize) -> usize {
    match hosts {
        0..=2 => hosts,
        3..=4 => 3,
        _ => 5,
    }
}

/// The next step; `None` when Raft's membership is as it should be.
///
/// `voters` are one set, or two while an earlier change is under way.
fn next(
    me: HostId,
    hosts: &BTreeMap<HostId, Standing>,
    voters: &[BTreeSet<HostId>],
    members: &BTreeMap<HostId, Option<Peer>>,
) -> Option<Change> {
    if hosts.is_empty() {
        // A new cluster whose first host has not told of itself yet.
        return None;
    }
    let moved = |(host, standing): (&HostId, &Standing)| {
        let peer = standing.peer.as_ref()?;
        let known = members.get(host).and_then(Option::as_ref) == Some(peer);
        (!known).then(|| Change::Reach(*host, peer.clone()))
    };
    if let Some(moved) = hosts.iter().find_map(moved) {
        return Some(moved);
    }
    let voting: BTreeSet<HostId> = voters.iter().flatten().copied().collect();
    // This host leads, and leading is not handed over for nothing; then who votes already; a silent voter only when there
    // is nobody else: without it a majority would be fewer than it was.
    let rank = |(host, standing): (&HostId, &Standing)| {
        let rank = match (voting.contains(host), standing.silent) {
            _ if *host == me => 0,
            // A witness gives way to a host, so that quorum is where VMs and storage are.
            (true, false) if standing.witness => 3,
            (false, false) if standing.witness && standing.caught_up => 4,
            (true, false) => 1,
            (false, false) if standing.caught_up => 2,
            (true, true) => 5,
            (false, _) => return None,
        };
        Some((rank, *host))
    };
    let mut ranked: Vec<_> = hosts.iter().filter_map(rank).collect();
    ranked.sort_unstable();
    // One of each zone first, so that the loss of one takes as few as can be.
    let mut zones = BTreeSet::new();
    let (firsts, others): (Vec<_>, Vec<_>) = ranked.into_iter().partition(|(_, host)| {
        let heard = hosts.get(host).filter(|standing| !standing.silent);
        heard.is_some_and(|host| {
            let zone = host.zone.as_ref();
            zone.is_none_or(|zone| zones.insert(zone))
        })
    });
    let wanted = firsts.into_iter().chain(others);
    let wanted = wanted.take(voters_max(hosts.len()));
    let wanted: BTreeSet<HostId> = wanted.map(|(_, host)| host).collect();
    if !wanted.is_empty() && voters != [wanted.clone()] {
        return Some(Change::Vote(wanted));
    }
    let gone = members.keys().find(|member| !hosts.contains_key(member));
    gone.map(|host| Change::Forget(*host))
}

/// A member as Raft's membership carries it: its address and its key.
fn node(peer: &Peer) -> BasicNode {
    BasicNode::new(format!("{} {}", peer.address, peer.key))
}

fn node_peer(node: &BasicNode) -> Option<Peer> {
    let (address, key) = node.addr.split_once(' ')?;
    Some(Peer {
        address: address.parse().ok()?,
        key: key.to_owned(),
    })
}

/// The members that Raft can reach without the state.
pub(super) fn reached(membership: &Membership) -> Vec<(HostId, Peer)> {
    let nodes = membership.nodes();
    nodes
        .filter_map(|(id, node)| Some(((*id).into(), node_peer(node)?)))
        .collect()
}

/// How each member takes part. While the voters change, who votes only by the old or the new rule does not count yet: its loss is not made up for.
pub(super) fn voting(membership: &Membership, leader: Option<HostId>) -> BTreeMap<HostId, Voting> {
    let sets = membership.get_joint_config();
    let part = |member: &Member| match sets.iter().all(|voters| voters.contains(member)) {
        _ if leader == Some((*member).into()) => Voting::Leads,
        true => Voting::Votes,
        false => Voting::Learns,
    };
    let members = membership.nodes();
    members.map(|(id, _)| ((*id).into(), part(id))).collect()
}

/// Whether a quorum may need `host`. While the voters change, it needs the former ones too.
pub(super) fn counts_on(membership: &Membership, host: HostId) -> bool {
    membership.voter_ids().any(|it| HostId::from(it) == host)
}

/// The next step on this host, which leads.
pub(super) fn due(me: HostId, metrics: &Metrics, state: &State) -> Option<Change> {
    let membership = metrics.membership_config.membership();
    let members: BTreeMap<HostId, Option<Peer>> = membership
        .nodes()
        .map(|(id, node)| ((*id).into(), node_peer(node)))
        .collect();
    let voters: Vec<BTreeSet<HostId>> = membership
        .get_joint_config()
        .iter()
        .map(|voters| voters.iter().map(|id| (*id).into()).collect())
        .collect();
    let replicated = |host: HostId| {
        let matching = metrics.replication.as_ref()?.get(&host.into())?;
        matching.map(|id| id.index)
    };
    let enough = metrics.last_log_index.map(|i| i.saturating_sub(BEHIND_MAX));
    let hosts = state
        .hosts()
        // A member that has not told yet where it is reached is not removed for that.
        .filter(|host| host.peer.is_some() || members.contains_key(&host.id))
        .map(|host| {
            let standing = Standing {
                peer: host.peer.clone(),
                silent: host.silent_since.is_some(),
                caught_up: replicated(host.id).is_some_and(|index| Some(index) >= enough),
                zone: host.zone.clone(),
                witness: host.witness,
            };
            (host.id, standing)
        })
        .collect();
    next(me, &hosts, &voters, &members)
}

/// Has a step agreed on.
pub(super) async fn perform(raft: &Raft, change: Change) {
    tracing::info!(?change, "changing Raft membership");
    let changing = async {
        match change {
            Change::Reach(host, peer) => {
                let node = BTreeMap::from([(host.into(), node(&peer))]);
                let set = ChangeMembers::SetNodes(node);
                raft.change_membership(set, true).await
            }
            Change::Vote(hosts) => {
                let voters: BTreeSet<Member> = hosts.into_iter().map(Member::from).collect();
                raft.change_membership(voters, true).await
            }
            Change::Forget(host) => {
                let gone = ChangeMembers::RemoveNodes(BTreeSet::from([host.into()]));
                raft.change_membership(gone, true).await
            }
        }
    };
    match tokio::time::timeout(CHANGE_WITHIN, changing).await {
        Ok(Ok(_)) => {}
        // An earlier change is not agreed on yet, or another host leads by now: the next round sees.
        Ok(Err(error)) => tracing::debug!(%error, "Raft membership change failed"),
        Err(_) => tracing::warn!("the Raft membership change is not committed yet"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use uuid::Uuid;

    fn host(n: u128) -> HostId {
        HostId(Uuid::from_u128(n))
    }

    fn peer(n: u128) -> Peer {
        Peer {
            address: "192.0.2.1:7443".parse().unwrap(),
            key: format!("key {n}"),
        }
    }

    fn members(hosts: &[u128]) -> BTreeMap<HostId, Option<Peer>> {
        hosts.iter().map(|n| (host(*n), Some(peer(*n)))).collect()
    }

    fn set(hosts: &[u128]) -> BTreeSet<HostId> {
        hosts.iter().map(|n| host(*n)).collect()
    }

    /// Hosts as `1`, silent ones as `1!`, those that lack much of the log as `1?`, those in a zone as `1@rack`.
    /// A witness is `w1`.
    fn hosts(text: &str) -> BTreeMap<HostId, Standing> {
        text.split_whitespace()
            .map(|word| {
                let (word, zone) = match word.split_once('@') {
                    Some((word, zone)) => (word, Some(zone.parse().unwrap())),
                    None => (word, None),
                };
                let (witness, word) = (word.starts_with('w'), word.trim_start_matches('w'));
                let number = word.trim_end_matches(['!', '?']).parse().unwrap();
                let standing = Standing {
                    peer: Some(peer(number)),
                    silent: word.ends_with('!'),
                    caught_up: !word.ends_with('?'),
                    zone,
                    witness,
                };
                (host(number), standing)
            })
            .collect()
    }

    #[test]
    fn one_step_at_a_time_leads_to_the_membership_that_the_state_wants() {
        use Change::{Forget, Reach, Vote};
        // Host 1 leads. Hosts of the state, voters, members, and the step that is due.
        type Row<'a> = (&'a str, &'a [u128], &'a [u128], Option<Change>);
        let table: &[Row<'_>] = &[
            ("", &[1], &[1], None),
            ("1", &[1], &[1], None),
            ("1 2?", &[1], &[1], Some(Reach(host(2), peer(2)))),
            ("1 2?", &[1], &[1, 2], None),
            ("1 2", &[1], &[1, 2], Some(Vote(set(&[1, 2])))),
            ("1 2", &[1, 2], &[1, 2], None),
            ("1 2 3", &[1, 2], &[1, 2, 3], Some(Vote(set(&[1, 2, 3])))),
            ("1 2 3 4", &[1, 2, 3], &[1, 2, 3, 4], None),
            (
                "1 2 3 4 5?",
                &[1, 2, 3],
                &[1, 2, 3, 4, 5],
                Some(Vote(set(&[1, 2, 3, 4]))),
            ),
            (
                "1 2 3 4 5",
                &[1, 2, 3, 4],
                &[1, 2, 3, 4, 5],
                Some(Vote(set(&[1, 2, 3, 4, 5]))),
            ),
            (
                "1 2 3 4 5 6 7",
                &[1, 2, 3, 6, 7],
                &[1, 2, 3, 4, 5, 6, 7],
                None,
            ),
            // A silent voter is replaced by a learner, if there is one that can.
            ("1 2! 3", &[1, 2, 3], &[1, 2, 3], None),
            (
                "1 2! 3 4",
                &[1, 2, 3],
                &[1, 2, 3, 4],
                Some(Vote(set(&[1, 3, 4]))),
            ),
            ("1 2! 3 4?", &[1, 2, 3], &[1, 2, 3, 4], None),
            ("1 2! 3 4!", &[1, 2, 3], &[1, 2, 3, 4], None),
            ("1 2 3 4", &[1, 3, 4], &[1, 2, 3, 4], None),
            // The loss of a zone is to leave a majority, if there are enough of them.
            (
                "1@a 2@a 3@b 4@c",
                &[1, 2, 3],
                &[1, 2, 3, 4],
                Some(Vote(set(&[1, 3, 4]))),
            ),
            ("1@a 2@a 3@b 4@b", &[1, 2, 3], &[1, 2, 3, 4], None),
            (
                "1@a 2@a 3!@b 4@a",
                &[1, 2, 3],
                &[1, 2, 3, 4],
                Some(Vote(set(&[1, 2, 4]))),
            ),
            // A witness votes if there are too few hosts, or if it has a zone of its own.
            ("1 2 w3", &[1, 2], &[1, 2, 3], Some(Vote(set(&[1, 2, 3])))),
            (
                "1 2 w3 4",
                &[1, 2, 3],
                &[1, 2, 3, 4],
                Some(Vote(set(&[1, 2, 4]))),
            ),
            (
                "1 2! w3 4",
                &[1, 2, 4],
                &[1, 2, 3, 4],
                Some(Vote(set(&[1, 3, 4]))),
            ),
            ("1@a 2@b w3@c 4@a", &[1, 2, 3], &[1, 2, 3, 4], None),
            // Who was removed votes no longer, and is forgotten.
            ("1 2", &[1, 2, 3], &[1, 2, 3], Some(Vote(set(&[1, 2])))),
            ("1 2", &[1, 2], &[1, 2, 3], Some(Forget(host(3)))),
            (
                "1 2 3 4",
                &[1, 2, 3, 4, 5],
                &[1, 2, 3, 4, 5],
                Some(Vote(set(&[1, 2, 3]))),
            ),
            ("2 3", &[1, 2, 3], &[1, 2, 3], Some(Vote(set(&[2, 3])))),
        ];
        for (text, voters, known, step) in table {
            let found = next(host(1), &hosts(text), &[set(voters)], &members(known));
            assert_eq!(&found, step, "{text}, voters {voters:?}");
        }
    }

    #[test]
    fn a_change_that_a_former_leader_left_half_done_is_finished() {
        let voters = [set(&[1, 2]), set(&[1, 2, 3])];
        let found = next(host(1), &hosts("1 2 3"), &voters, &members(&[1, 2, 3]));
        assert_eq!(found, Some(Change::Vote(set(&[1, 2, 3]))));
    }

    #[test]
    fn who_votes_only_once_a_change_is_done_learns_until_then() {
        let member = |n: &u128| Member(Uuid::from_u128(*n));
        let voters = |hosts: &[u128]| hosts.iter().map(member).collect::<BTreeSet<_>>();
        let nodes: BTreeSet<Member> = voters(&[1, 2, 3, 4]);
        let parts = |sets: &[&[u128]], leader| {
            let sets = sets.iter().map(|set| voters(set)).collect();
            let found = voting(&Membership::new(sets, nodes.clone()), leader);
            found.into_values().collect::<Vec<_>>()
        };
        use Voting::{Leads, Learns, Votes};
        let changing = parts(&[&[1, 2], &[1, 2, 3]], Some(host(2)));
        assert_eq!(changing, [Votes, Leads, Learns, Learns]);
        assert_eq!(parts(&[&[1, 2, 3]], None), [Votes, Votes, Votes, Learns]);
    }

    #[test]
    fn a_former_voter_is_needed_until_the_change_is_done() {
        let set = |hosts: &[u128]| BTreeSet::from_iter(hosts.iter().map(|n| Member(host(*n).0)));
        let needed = |sets| counts_on(&Membership::new(sets, set(&[1, 2])), host(2));
        assert!(needed(vec![set(&[1, 2]), set(&[1])]));
        assert!(!needed(vec![set(&[1])]));
    }

    #[test]
    fn where_a_member_is_reached_is_kept_up_to_date() {
        let mut known = members(&[1, 2]);
        known.insert(host(1), None);
        let found = next(host(1), &hosts("1 2"), &[set(&[1, 2])], &known);
        assert_eq!(found, Some(Change::Reach(host(1), peer(1))));
        assert_eq!(node_peer(&node(&peer(1))), Some(peer(1)));
        assert_eq!(node_peer(&BasicNode::default()), None);
    }
}
