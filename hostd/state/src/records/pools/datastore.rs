//! Shared-LUN pools: their members, their metadata owner and the hosts that are being fenced.

use std::collections::{BTreeMap, BTreeSet};

use api::FaultCode;
use api::condition::Condition;
use api::ids::{HostId, PoolId, VmId, VolumeId};
use api::pools::{Datastore, DatastoreAccess, DatastoreHost, PoolKind, SharedLun};
use api::units::Millis;
use api::vms::VmPhase;
use serde::{Deserialize, Serialize};

use crate::records::{Gather, PoolRecord, State, VmRecord};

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
    pub(crate) admissions: u64,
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

impl DatastoreRecord {
    /// The record of a new pool, if it is a shared-LUN pool.
    pub(crate) fn for_kind(kind: &PoolKind) -> Option<Box<Self>> {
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

    pub(crate) fn key(&self, pool: PoolId, admission: u64) -> u64 {
        let cluster = (pool.0.as_u64_pair().1 ^ self.epoch) & KEY_PART;
        (KEY_PREFIX << 48) | (cluster << 24) | (admission & KEY_PART)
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

    /// The revoked keys that may still write.
    pub fn unfenced(&self) -> impl Iterator<Item = &Revocation> {
        self.revocations.iter().filter(|it| !it.is_fenced)
    }

    /// The revocation that the host has to act on before it is readmitted.
    pub fn to_leave(&self, host: HostId) -> Option<&Revocation> {
        let mut revocations = self.revocations.iter();
        revocations.find(|it| it.host == host && !it.has_left)
    }

    /// Whether the host with this key may still be using what it has marked with it. A follower's
    /// state can lag, so a key that is yet to be issued counts too.
    pub fn may_write(&self, pool: PoolId, key: u64) -> bool {
        let next = self.key(pool, self.admissions + 1);
        (next..=self.key(pool, KEY_PART)).contains(&key)
            || self.members.values().any(|it| *it == key)
            || self.unfenced().any(|it| it.key == key && !it.has_left)
    }
}

/// A reservation key that has been withdrawn.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    /// The host that had the key. It may have been removed, or readmitted.
    pub host: HostId,
    /// The key.
    pub key: u64,
    /// When the key was withdrawn.
    pub since: Millis,
    /// The host can no longer register the key, which would undo a fence.
    pub can_be_fenced: bool,
    /// No write with this key can reach a LUN any more.
    pub is_fenced: bool,
    /// The host has dropped its queued writes.
    pub has_left: bool,
    /// The VMs that wait for the fence.
    pub vms: BTreeSet<VmId>,
    /// The volumes that wait for the fence.
    pub volumes: BTreeSet<VolumeId>,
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

    /// Whether a VM has a disk or its state in a pool.
    pub fn vm_uses_pool(&self, vm: &VmRecord, pool: PoolId) -> bool {
        self.uses(vm, pool)
    }

    /// The fence that has to precede a VM's start.
    pub(crate) fn awaited_fence(&self, vm: &VmRecord) -> Option<(&PoolRecord, &Revocation)> {
        let holds = |it: &&Revocation| {
            it.vms.contains(&vm.id)
                || vm
                    .disks
                    .iter()
                    .any(|disk| it.volumes.contains(&disk.volume))
        };
        self.datastores().find_map(|(pool, store)| {
            let revocation = store.unfenced().find(holds)?;
            self.uses(vm, pool.id).then_some((pool, revocation))
        })
    }

    /// The condition of a VM whose start waits for a fence.
    pub(crate) fn fence_condition(&self, vm: &VmRecord) -> Option<Condition> {
        if !vm.awaits_fence || vm.phase != VmPhase::Starting {
            return None;
        }
        let (pool, revocation) = self.awaited_fence(vm)?;
        let host = self.host(revocation.host);
        let host = host.map_or("a removed host".to_owned(), |it| {
            format!("host `{}`", it.name)
        });
        Some(Condition {
            code: FaultCode::WaitsForFence,
            cause: format!("{host} has not been fenced from pool `{}` yet", pool.name),
            since: revocation.since,
            next: "the VM starts once that host can no longer write; if this persists, check \
                   the pool's paths and alerts"
                .to_owned(),
            reason: None,
        })
    }

    /// Whether a datastore that the VM uses excludes its host.
    pub(crate) fn is_fenced_off(&self, vm: &VmRecord) -> bool {
        let mut pools = self.pools();
        pools.any(|pool| pool.excludes(vm.host) && self.uses(vm, pool.id))
    }
}
