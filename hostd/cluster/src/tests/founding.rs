//! After the loss of a majority one host goes on alone, with everything that its log has.

use std::collections::BTreeSet;

use api::ids::HostId;
use bytes::Bytes;
use hostd_state::{Command, State};
use openraft::{CommittedLeaderId, EntryPayload};
use tempfile::TempDir;
use uuid::Uuid;

use super::lab::{admission, cluster};
use crate::log::Log;
use crate::peers::Peers;
use crate::types::{Batch, Entry, LogId, Member, Proposal};
use crate::{last_state, wire};

#[tokio::test]
async fn one_of_three_goes_on_alone_and_who_comes_back_is_a_stranger() {
    let mut hosts = cluster(3).await;
    let last = hosts[0].note(1).await.unwrap();
    hosts[2].reaches(last).await;
    let alive: BTreeSet<HostId> = hosts[2].cluster.answering().await.into_iter().collect();
    assert_eq!(alive, BTreeSet::from([hosts[0].id, hosts[1].id]));
    let survivor = hosts.pop().unwrap();
    let first = hosts.remove(0).off().await;
    hosts.remove(0).off().await;
    assert!(survivor.cluster.answering().await.is_empty());

    let survivor = survivor.off().await;
    survivor.found();
    let alone = survivor.on().await;
    alone.note(2).await.unwrap();
    assert_eq!((alone.notes(1), alone.notes(2)), (1, 1));
    let known = |state: &State| state.hosts().map(|host| host.id).collect::<Vec<_>>();
    assert_eq!(alone.cluster.read(known), [alone.id]);

    let back = first.on().await;
    let asked = back.peers.call(alone.id, wire::MEMBERS, Bytes::new()).await;
    asked.unwrap_err();
    assert!(alone.metrics.peers_refused().get() > 0);
    // And it does so again after a restart, with all that was agreed on since.
    let alone = alone.off().await.on().await;
    alone.note(3).await.unwrap();
    assert_eq!((alone.notes(2), back.notes(2)), (1, 0));
}

#[test]
fn what_only_its_log_has_is_kept() {
    let dir = TempDir::new().unwrap();
    let host = HostId(Uuid::from_u128(1));
    let peer = hostd_state::records::hosts::Peer {
        address: ([127, 0, 0, 1], 7443).into(),
        key: Peers::ephemeral(host).unwrap().key().to_owned(),
    };
    let proposal = |command: Command| Proposal {
        meta: Default::default(),
        command,
    };
    let commands = admission(host, peer, true).into_iter().map(proposal);
    let entries = commands.enumerate().map(|(index, proposal)| Entry {
        log_id: LogId::new(CommittedLeaderId::new(1, Member::from(host)), index as u64),
        payload: EntryPayload::Normal(Batch::new(vec![proposal])),
    });
    let log = Log::open(dir.path()).unwrap();
    log.entries_append(entries.collect(), |_| ()).unwrap();
    drop(log);
    let state = last_state(dir.path()).unwrap();
    assert!(state.host(host).unwrap().peer.is_some());
}
