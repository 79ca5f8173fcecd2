//! Whose keys count, and where hosts are reached: by the agreed state, or by what somebody who knows more has told.
//!
//! A host that was just removed from the state is still needed, in a cluster of two even by those who remove it: it
//! counts until Raft has let go of it.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, OnceLock, PoisonError, RwLock};

use api::ids::HostId;
use hostd_state::State;
use hostd_state::records::hosts::Peer;
use serde::{Deserialize, Serialize};

/// The file's name in the folder of the host's key pair.
const FILE: &str = "members.json";

/// Members as another host told of them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// Who they are.
    pub members: Vec<(HostId, Peer)>,
    /// The revision at which they were so. They count until this host's state has reached it; without one, until it
    /// has this host in it.
    pub revision: Option<u64>,
}

#[derive(Serialize, Deserialize)]
struct StoredMember {
    host: HostId,
    peer: Peer,
}

/// The members that a joining host was told of, from `members.json` in the folder of its key pair; `None` on a host
/// that has never joined anybody.
pub fn members_read(dir: &Path) -> io::Result<Option<Vec<(HostId, Peer)>>> {
    let text = match std::fs::read(dir.join(FILE)) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let members: Vec<StoredMember> = api::json::from_slice(&text)?;
    let pair = |member: StoredMember| (member.host, member.peer);
    Ok(Some(members.into_iter().map(pair).collect()))
}

pub(super) struct Directory {
    me: HostId,
    state: OnceLock<Arc<RwLock<State>>>,
    introduced: RwLock<Option<Introduction>>,
    parting: RwLock<Vec<(HostId, Peer)>>,
}

impl Directory {
    pub(super) fn new(me: HostId) -> Self {
        Self {
            me,
            state: OnceLock::new(),
            introduced: RwLock::new(None),
            parting: RwLock::new(Vec::new()),
        }
    }

    pub(super) fn me(&self) -> HostId {
        self.me
    }

    pub(super) fn follow(&self, state: Arc<RwLock<State>>) {
        // The state of the first cluster that this host takes part in: there is no second one in a daemon's life.
        let _ = self.state.set(state);
    }

    pub(super) fn introduce(&self, introduction: Introduction) {
        let introduced = self.introduced.write();
        *introduced.unwrap_or_else(PoisonError::into_inner) = Some(introduction);
    }

    pub(super) fn keep(&self, members: Vec<(HostId, Peer)>) {
        let parting = self.parting.write();
        *parting.unwrap_or_else(PoisonError::into_inner) = members;
    }

    /// All members.
    pub(super) fn members(&self) -> BTreeMap<HostId, Peer> {
        let mut members = BTreeMap::new();
        self.find(|host, peer| -> Option<()> {
            members.entry(host).or_insert_with(|| peer.clone());
            None
        });
        members
    }

    /// A host's key and address.
    pub(super) fn peer(&self, wanted: HostId) -> Option<Peer> {
        self.find(|host, peer| (host == wanted).then(|| peer.clone()))
    }

    /// The host that has this key.
    pub(super) fn host(&self, key: &str) -> Option<HostId> {
        self.find(|host, peer| (peer.key == key).then_some(host))
    }

    /// The first that fits, in what is newest first. Who is missing in an introduction that is newer than the state was
    /// removed, and is not looked for there.
    fn find<T>(&self, mut pick: impl FnMut(HostId, &Peer) -> Option<T>) -> Option<T> {
        let introduced = self.introduced.read();
        let introduced = introduced.unwrap_or_else(PoisonError::into_inner);
        let state = self.state.get();
        let state = state.map(|state| state.read().unwrap_or_else(PoisonError::into_inner));
        let (reached, knows_me) = match &state {
            Some(state) => (state.revision(), state.host(self.me).is_some()),
            None => (0, false),
        };
        let newer = introduced.as_ref().filter(|told| match told.revision {
            Some(revision) => reached < revision,
            None => !knows_me,
        });
        let mut pair = |(host, peer): &(HostId, Peer)| pick(*host, peer);
        if let Some(found) = newer.and_then(|told| told.members.iter().find_map(&mut pair)) {
            return Some(found);
        }
        if newer.is_none_or(|told| told.revision.is_none())
            && let Some(state) = &state
            && let Some(found) = state
                .hosts()
                .find_map(|host| pick(host.id, host.peer.as_ref()?))
        {
            return Some(found);
        }
        let parting = self.parting.read();
        let parting = parting.unwrap_or_else(PoisonError::into_inner);
        parting.iter().find_map(|(host, peer)| pick(*host, peer))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use uuid::Uuid;

    fn member(n: u128) -> (HostId, Peer) {
        let peer = Peer {
            address: ([192, 0, 2, 1], 7443).into(),
            key: format!("key {n}"),
        };
        (HostId(Uuid::from_u128(n)), peer)
    }

    #[test]
    fn what_joining_has_written_is_read() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(members_read(dir.path()).unwrap(), None);
        let text = r#"[{"host":"00000000-0000-0000-0000-000000000001","peer":{"address":"192.0.2.1:7443","key":"key 1"}}]"#;
        std::fs::write(dir.path().join(FILE), text).unwrap();
        assert_eq!(members_read(dir.path()).unwrap(), Some(vec![member(1)]));
        std::fs::write(dir.path().join(FILE), &text[..20]).unwrap();
        assert!(members_read(dir.path()).is_err());
    }

    #[test]
    fn a_newer_introduction_counts_alone_and_an_older_one_not_at_all() {
        let directory = Directory::new(member(9).0);
        let mut state = State::default();
        let told = |members: &[u128], revision| Introduction {
            members: members.iter().map(|n| member(*n)).collect(),
            revision,
        };
        let knows = |n| directory.host(&member(n).1.key).is_some();
        state.skip(10);
        directory.follow(Arc::new(RwLock::new(state)));
        directory.introduce(told(&[1, 2], Some(10)));
        assert!(!knows(1));
        directory.introduce(told(&[1, 2], Some(11)));
        assert!(knows(1) && !knows(3));
        assert_eq!(directory.peer(member(2).0), Some(member(2).1));
        // Whoever Raft still needs in order to let go of them.
        directory.keep(vec![member(3)]);
        assert!(knows(3) && !knows(4));
        assert_eq!(directory.members().len(), 3);
        // From joining: until the state has this host.
        directory.introduce(told(&[4], None));
        assert!(knows(4));
    }
}
