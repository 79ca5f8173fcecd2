//! The parts of the state, and how a reader notices that one has changed.
//!
//! Each part has write counters. They are not stored, do not count when states are compared, and
//! no decision reads them. They may count a write that changed nothing, but miss no change.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};

use api::ids::HostId;
use serde::{Deserialize, Serialize};

use crate::records::{State, VmRecord, VolumeRecord};

/// A part of the state that a host's loop can follow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Part {
    /// The cluster level, hosts, pools, networks, images, resource pools and cancellations.
    Cluster,
    /// The VMs and volumes that concern the reader's host.
    OwnGuests,
    /// The VMs and volumes of all hosts.
    AllGuests,
    /// Backups, imports, sites, templates and the data that awaits removal.
    Jobs,
    /// Encryption keys and their labels.
    Keys,
    /// The measurements and overcommit limits of storage.
    Space,
    /// The listings of storage, and the requests to delete unknown data.
    Survey,
    /// Changes with every command.
    Everything,
}

/// Differs from an earlier stamp of the same parts if one of them has changed in between.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Stamp {
    /// The counters restart when a snapshot is loaded.
    loaded_at: u64,
    writes: u64,
}

impl State {
    /// The current stamp of `parts`, as `host` sees them. Its cost does not grow with the cluster.
    pub fn stamp(&self, parts: &[Part], host: HostId) -> Stamp {
        let counters = &self.counters;
        let writes = |part: &Part| match part {
            Part::Cluster => self.cluster_writes(),
            Part::OwnGuests => {
                counters.shared_guests.0 + counters.guests.get(&host).copied().unwrap_or(0)
            }
            Part::AllGuests => self.vms.writes() + self.volumes.writes(),
            Part::Jobs => {
                self.backups.writes.0
                    + self.imports.writes.0
                    + self.sites.writes.0
                    + self.templates.writes.0
                    + self.intents.writes.0
                    + self.trash.writes.0
            }
            Part::Keys => self.encryption.writes.0,
            Part::Space => self.space.writes.0,
            Part::Survey => self.survey.writes.0,
            Part::Everything => self.revision,
        };
        Stamp {
            loaded_at: counters.loaded_at,
            writes: parts.iter().map(writes).sum(),
        }
    }

    fn cluster_writes(&self) -> u64 {
        self.counters.cluster.0
            + u64::from(self.raised_to)
            + self.hosts.writes()
            + self.host_networks.writes.0
            + self.pools.writes()
            + self.networks.writes()
            + self.images.writes()
            + self.resource_pools.writes()
    }

    /// Counts a write of [`Part::Cluster`] if an operation on the whole cluster is under way. Any
    /// command can advance one, so this is called before and after each.
    pub(crate) fn count_cluster_operation(&mut self) {
        if self.shutdown.is_some()
            || (self.cluster_update.as_ref()).is_some_and(|it| it.run.is_some())
            || self.unconfirmed_restore.is_some()
        {
            self.counters.cluster.count();
        }
    }

    /// Counts a write of a VM. Call it with the old and with the new record.
    pub(crate) fn count_vm(&mut self, vm: &VmRecord) {
        let is_shared = vm.migrations.active.is_some()
            || !vm.migrations.stale_hosts.is_empty()
            || vm.left_on.is_some()
            || vm.leaving.is_some()
            || !vm.start_after.is_empty()
            // The limits of a pool are divided among the running disks of all hosts.
            || self.pools().any(|pool| !pool.limits.is_empty())
            || (vm.volumes().filter_map(|id| self.volume(id)))
                .any(|volume| volume.host != vm.host || self.involves_other_hosts(volume));
        self.counters.count_guest(vm.host, is_shared);
    }

    /// Counts a write of a volume. Call it with the old and with the new record.
    pub(crate) fn count_volume(&mut self, volume: &VolumeRecord) {
        let is_shared = self.involves_other_hosts(volume)
            || (self.vms_with_volume(volume.id)).any(|vm| {
                vm.host != volume.host || vm.migrations.active.is_some() || vm.left_on.is_some()
            });
        self.counters.count_guest(volume.host, is_shared);
    }

    /// Whether a move or copy is in progress, whose other end can be on any host.
    fn involves_other_hosts(&self, volume: &VolumeRecord) -> bool {
        volume.moving.is_some()
            || volume.original.is_some()
            || volume.on_demand.is_some()
            || self.usage.copies.contains_key(&volume.id)
    }
}

/// The counters that belong to no table.
#[derive(Debug, Clone, Default)]
pub(crate) struct Counters {
    loaded_at: u64,
    pub(crate) cluster: Writes,
    /// The writes of VMs and volumes that concern only their own host.
    guests: BTreeMap<HostId, u64>,
    /// The writes that can concern any host.
    shared_guests: Writes,
}

impl Counters {
    pub(crate) fn restart(&mut self, revision: u64) {
        self.loaded_at = revision;
    }

    fn count_guest(&mut self, host: HostId, is_shared: bool) {
        match is_shared {
            true => self.shared_guests.count(),
            false => *self.guests.entry(host).or_default() += 1,
        }
    }
}

impl PartialEq for Counters {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Counters {}

/// A write counter. All counters are equal, because they are no part of the state's value.
#[derive(Clone, Copy, Default)]
pub(crate) struct Writes(pub(crate) u64);

impl Writes {
    pub(crate) fn count(&mut self) {
        self.0 += 1;
    }
}

impl PartialEq for Writes {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Writes {}

impl std::fmt::Debug for Writes {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Writes")
    }
}

/// A value that counts each mutable borrow as a write. It is stored as the value alone.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub(crate) struct Counted<T> {
    /// Direct access counts nothing. It is for bookkeeping that no loop reads.
    pub(crate) uncounted: T,
    #[serde(skip)]
    writes: Writes,
}

impl<T> Deref for Counted<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.uncounted
    }
}

impl<T> DerefMut for Counted<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.writes.count();
        &mut self.uncounted
    }
}
