//! Shared-LUN pools: which hosts may write to the LUNs, and which of them may change the metadata.
//!
//! ```text
//!   create ─► Checking ──all hosts see the LUNs──► SettingUp ──one host──► Serving
//!                 └──────────failure: the pool is removed──────┘            │  ▲
//!                                                    cluster recovery ─► Reclaiming
//! ```
//! Hosts report facts. After every command, [`proceed`] draws the conclusions: it admits hosts,
//! passes the metadata ownership on, and releases what waited for a fence.

mod change;
pub(crate) mod fencing;
pub(crate) mod recovery;
pub(crate) mod settings;

use std::collections::BTreeSet;

use api::ids::{HostId, PoolId};

pub use self::change::DatastoreChange;
pub(crate) use self::change::{apply, proceed};
pub use self::recovery::RecoveredVolume;
pub use self::settings::scan_settings;
use crate::records::pools::datastore::{DatastoreRecord, Stage};
use crate::records::{Gather, HostRecord, PoolRecord, State};
use crate::transitions::Step;

fn is_up(state: &State, host: HostId) -> bool {
    state.host(host).is_some_and(HostRecord::is_up)
}

impl DatastoreRecord {
    /// The admitted host that does what only one host should do.
    pub fn coordinator(&self, state: &State) -> Option<HostId> {
        let mut members = self.members.keys().copied();
        members.find(|host| is_up(state, *host))
    }

    /// The host that gets the metadata ownership next.
    pub fn next_owner(&self, state: &State) -> Option<HostId> {
        let mut waiting = self.waiting.iter().copied();
        waiting.find(|host| is_up(state, *host))
    }

    /// Issues a key that this cluster has never used.
    fn admit(&mut self, pool: PoolId, host: HostId) {
        self.admissions += 1;
        let key = self.key(pool, self.admissions);
        self.members.insert(host, key);
    }
}

/// A shared-LUN pool that a command changes, taken apart so that its datastore is not optional.
struct Edited {
    pool: PoolRecord,
    store: DatastoreRecord,
}

impl Edited {
    fn of(pool: &PoolRecord) -> Option<Self> {
        let store = *pool.datastore.clone()?;
        let pool = pool.clone();
        Some(Self { pool, store })
    }

    fn all(state: &State) -> Vec<Self> {
        state.pools().filter_map(Self::of).collect()
    }

    /// Writes the pool if it has changed.
    fn put(mut self, step: &mut Step<'_>) {
        self.pool.datastore = Some(Box::new(self.store));
        if step.state.pool(self.pool.id) != Some(&self.pool) {
            step.put_pool(self.pool);
        }
    }
}

/// What is wrong with the datastores, for [`crate::apply::invariants`].
pub(crate) fn violations(state: &State) -> Vec<String> {
    let mut wrong = Vec::new();
    for (pool, store) in state.datastores() {
        let revoked = store.revocations.iter().map(|it| it.key);
        let keys: BTreeSet<u64> = store.members.values().copied().chain(revoked).gather();
        let may_write = |host: HostId| {
            store.members.contains_key(&host) || store.unfenced().any(|it| it.host == host)
        };
        let rules = [
            (
                keys.len() == store.members.len() + store.revocations.len(),
                "a key is used twice",
            ),
            (
                store.owner.is_none_or(may_write),
                "the metadata owner is fenced",
            ),
            (
                store.stage == Stage::Serving || store.members.len() <= 1,
                "several hosts set it up",
            ),
            (
                (store.members.keys())
                    .all(|host| state.host(*host).is_some() && store.to_leave(*host).is_none()),
                "a host is admitted that was removed or has not left",
            ),
        ];
        let broken = rules.into_iter().filter(|(holds, _)| !holds);
        wrong.extend(broken.map(|(_, what)| format!("pool `{}`: {what}", pool.name)));
    }
    let stale = state
        .vms()
        .filter(|vm| vm.awaits_fence != state.awaited_fence(vm).is_some());
    wrong.extend(stale.map(|vm| format!("vm `{}`: `awaits_fence` is stale", vm.name)));
    wrong
}
