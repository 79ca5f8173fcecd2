//! Shared-LUN pools: which hosts may write to the LUNs, and which of them may change the metadata.
//!
//! ```text
//!   create ─► Checking ──all hosts see the LUNs──► SettingUp ──one host──► Serving
//!                 └──────────failure: the pool is removed──────┘            │  ▲
//!                                                    cluster recovery ─► Reclaiming
//! ```
//! Hosts report facts. After every command, [`proceed`] draws the conclusions: it admits hosts,
//! passes the metadata ownership on, and releases what waited for a fence.

use std::collections::{BTreeMap, BTreeSet};

use api::condition::Condition;
use api::ids::{HostId, PoolId};
use api::pools::{Datastore, DatastoreAccess, DatastoreHost, PoolKind, SharedLun};
use serde::{Deserialize, Serialize};

use super::PoolRecord;
use crate::apply::Step;
use crate::hosts::HostRecord;
use crate::ordering::Gather;
use crate::state::State;

mod change;
pub(crate) mod fencing;
pub(crate) mod recovery;
pub(crate) mod settings;

pub use change::DatastoreChange;
pub(crate) use change::{apply, proceed};
pub use fencing::Revocation;
pub use recovery::RecoveredVolume;
pub use settings::scan_settings;

/// The upper 16 bits of every reservation key.
const KEY_PREFIX: u64 = 0x6c73;
/// The rest of a key is 24 bits for the cluster and 24 bits for the admission.
const KEY_PART: u64 = (1 << 24) - 1;

/// How far a datastore is from being usable.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    /// Every host verifies that it sees the LUNs. Nothing has been written.
    #[default]
    Checking,
    /// The only admitted host creates or attaches the datastore.
    SettingUp,
    /// The only admitted host takes the datastore over from the cluster before a recovery.
    Reclaiming,
    /// Every host is admitted, unless it is fenced.
    Serving,
}

/// LUNs that are being added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Addition {
    /// Identifies the request in reports. Never 0.
    pub number: u64,
    /// The new LUNs.
    pub luns: Vec<String>,
    /// Those whose data may be destroyed.
    pub erase: Vec<String>,
    /// Every host has checked the LUNs, and the pool's settings list them.
    pub is_checked: bool,
}

/// The replicated part of a shared-LUN pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DatastoreRecord {
    /// The stage.
    pub stage: Stage,
    /// With the pool's ID, this cluster's identity on the LUNs.
    pub epoch: u64,
    /// Whether the LUNs support persistent reservations, as far as they have been checked.
    pub reservations: bool,
    /// The admitted hosts and their reservation keys.
    pub members: BTreeMap<HostId, u64>,
    /// The number of keys that have been issued.
    admissions: u64,
    /// Withdrawn keys, until they are fenced and their hosts have left.
    pub revocations: Vec<Revocation>,
    /// The only host that may change the metadata.
    pub owner: Option<HostId>,
    /// Rises whenever ownership is granted.
    pub tenure: u64,
    /// The hosts that have asked for ownership, in order.
    pub waiting: Vec<HostId>,
    /// The hosts that have passed the running check.
    pub checked: BTreeSet<HostId>,
    /// The LUNs that are being added.
    pub addition: Option<Addition>,
    /// Why the last LUNs were not added.
    pub add_failure: Option<Condition>,
}

fn is_up(state: &State, host: HostId) -> bool {
    state.host(host).is_some_and(HostRecord::is_up)
}

impl DatastoreRecord {
    /// The record of a new pool, if it is a shared-LUN pool.
    pub(super) fn for_kind(kind: &PoolKind) -> Option<Box<Self>> {
        matches!(kind, PoolKind::SharedLun(_)).then(|| {
            Box::new(Self {
                reservations: true,
                ..Self::default()
            })
        })
    }

    /// The number of the running check: 0 for the creation, or that of an addition.
    pub fn check(&self) -> Option<u64> {
        let unchecked = self.addition.as_ref().filter(|it| !it.is_checked);
        match self.stage {
            Stage::Checking => Some(0),
            _ => unchecked.map(|it| it.number),
        }
    }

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

    fn key(&self, pool: PoolId, admission: u64) -> u64 {
        let cluster = (pool.0.as_u64_pair().1 ^ self.epoch) & KEY_PART;
        (KEY_PREFIX << 48) | (cluster << 24) | (admission & KEY_PART)
    }

    /// Issues a key that this cluster has never used.
    fn admit(&mut self, pool: PoolId, host: HostId) {
        self.admissions += 1;
        let key = self.key(pool, self.admissions);
        self.members.insert(host, key);
    }

    pub(crate) fn view(&self) -> Datastore {
        let admitted = self.members.keys();
        let mut hosts: BTreeMap<_, _> = admitted
            .map(|host| (*host, DatastoreAccess::Admitted))
            .gather();
        for revocation in &self.revocations {
            let access = match revocation.is_fenced {
                true => DatastoreAccess::Fenced,
                false => DatastoreAccess::Fencing,
            };
            if !self.members.contains_key(&revocation.host) {
                hosts.insert(revocation.host, access);
            }
        }
        let hosts = hosts.into_iter();
        Datastore {
            reservations: self.reservations,
            metadata_owner: self.owner,
            hosts: hosts
                .map(|(host, access)| DatastoreHost { host, access })
                .collect(),
            adding: (self.addition.iter().flat_map(|it| it.luns.clone())).collect(),
            add_failure: self.add_failure.clone(),
        }
    }
}

impl PoolRecord {
    /// The settings of a shared-LUN pool.
    pub fn shared_lun(&self) -> Option<&SharedLun> {
        match &self.kind {
            PoolKind::SharedLun(settings) => Some(settings),
            _ => None,
        }
    }

    /// Whether a shared-LUN pool has this LUN, or is adding it.
    pub fn has_shared_lun(&self, wwid: &str) -> bool {
        let present = self.shared_lun().into_iter().flat_map(|it| &it.luns);
        let addition = self.datastore.iter().flat_map(|it| &it.addition);
        let mut luns = present.chain(addition.flat_map(|it| &it.luns));
        luns.any(|it| it.eq_ignore_ascii_case(wwid))
    }

    /// Whether this is a shared-LUN pool that does not admit the host.
    pub fn excludes(&self, host: HostId) -> bool {
        (self.datastore.as_ref()).is_some_and(|it| !it.members.contains_key(&host))
    }
}

impl State {
    /// The shared-LUN pools.
    pub fn datastores(&self) -> impl Iterator<Item = (&PoolRecord, &DatastoreRecord)> {
        self.pools()
            .filter_map(|pool| Some((pool, pool.datastore.as_deref()?)))
    }

    /// The replicated part of a shared-LUN pool.
    pub fn datastore(&self, pool: PoolId) -> Option<&DatastoreRecord> {
        self.pool(pool)?.datastore.as_deref()
    }

    /// The pool that uses a LUN, for a datastore or for one volume.
    pub fn pool_of_lun(&self, wwid: &str) -> Option<&PoolRecord> {
        self.pools().find(|&pool| {
            let mut bindings = self.lun_bindings(pool);
            pool.has_shared_lun(wwid) || bindings.any(|it| it.wwid.eq_ignore_ascii_case(wwid))
        })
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

/// What is wrong with the datastores, for [`crate::invariants`].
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
