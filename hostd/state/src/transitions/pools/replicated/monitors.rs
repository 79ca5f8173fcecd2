//! Decides which disks hold Ceph's monitors.
//!
//! Monitors follow the cluster's voters, so that the side of a partition that has quorum also has
//! its storage. A monitor keeps its data on a disk of the pool, which makes the disks sufficient
//! for recovery, so only hosts with disks are candidates.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use api::ids::{HostId, PoolDiskId};

use super::HostAddress;
use crate::records::pools::replicated::{Desired, DiskPhase, DiskRecord, Layout};
use crate::records::{Gather, Order};

/// What Ceph reports about its monitors, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Quorum {
    /// The monitors in Ceph's map.
    pub members: BTreeSet<String>,
    /// Those of them that take part in the quorum.
    pub active: BTreeSet<String>,
}

fn wanted_count(hosts: usize) -> usize {
    if hosts >= 5 { 5 } else { 3 }
}

/// Gives a new pool its monitors.
pub(super) fn choose_first(layout: &mut Layout, voters: &[HostId]) {
    let hosts: BTreeSet<HostId> = layout.disks.iter().map(|disk| disk.host).gather();
    let mut hosts = Vec::from_iter(hosts);
    hosts.order_by_key(|host| !voters.contains(host));
    hosts.truncate(wanted_count(hosts.len()));
    for host in hosts {
        let first = layout.disks_of(host).next().map(|disk| disk.id);
        first.into_iter().for_each(|disk| set(layout, disk, true));
    }
}

pub(super) fn set(layout: &mut Layout, id: PoolDiskId, is_wanted: bool) {
    let disk = layout.disks.iter_mut().find(|disk| disk.id == id);
    if let Some(disk) = disk.filter(|disk| disk.monitor.is_some() != is_wanted) {
        layout.version += 1;
        // A name is never reused, so that the store of a removed monitor is never started again.
        let name = format!("m{}-{:08x}", layout.version, id.0.as_u128() as u32);
        disk.monitor = is_wanted.then_some(name);
    }
}

pub(super) fn set_address(layout: &mut Layout, HostAddress { host, address }: HostAddress) {
    if layout.disks_of(host).next().is_none() {
        return;
    }
    let is_new = layout.addresses.insert(host, address) != Some(address);
    if is_new && layout.disks_of(host).any(|disk| disk.monitor.is_some()) {
        layout.version += 1;
        layout.monitor_map = layout.version;
    }
}

/// The next disk to gain (`true`) or lose its monitor. One change at a time keeps the quorum.
pub fn next_change(
    desired: &Desired,
    voters: &BTreeSet<HostId>,
    quorum: &Quorum,
) -> Option<(PoolDiskId, bool)> {
    let layout = &desired.layout;
    let is_in = |names: &BTreeSet<String>, disk: &DiskRecord| {
        disk.monitor.as_ref().is_some_and(|it| names.contains(it))
    };
    let suits = |disk: &&DiskRecord| {
        let host = desired.hosts.get(&disk.host);
        host.is_some_and(|host| host.is_up || is_in(&quorum.members, disk))
            && disk.phase == DiskPhase::Active
            && disk.condition.is_none()
    };
    let mut wanted: Vec<_> = layout.disks.iter().filter(suits).collect();
    wanted.order_by_key(|it| Reverse((voters.contains(&it.host), it.monitor.is_some())));
    let mut hosts = BTreeSet::new();
    wanted.retain(|disk| hosts.insert(disk.host));
    wanted.truncate(wanted_count(wanted.len()));

    let monitors = || layout.disks.iter().filter(|disk| disk.monitor.is_some());
    let mut surplus = monitors().filter(|disk| !wanted.contains(disk));
    if let Some(dead) = surplus.clone().find(|it| !is_in(&quorum.active, it)) {
        return Some((dead.id, false));
    }
    if monitors().any(|disk| !is_in(&quorum.members, disk))
        || quorum.members.len() > monitors().count()
    {
        return None;
    }
    // A host has one monitor port, so a monitor moves within a host by being removed first.
    let lacks_monitor = |disk: &&&DiskRecord| monitors().all(|it| it.host != disk.host);
    if let Some(disk) = wanted.iter().find(lacks_monitor) {
        return Some((disk.id, true));
    }
    let keeps_quorum = quorum.active.len().saturating_sub(1) > quorum.members.len() / 2;
    let can_spare = keeps_quorum && wanted.len() >= wanted_count(0) && layout.stops.is_empty();
    surplus
        .next()
        .filter(|_| can_spare)
        .map(|it| (it.id, false))
}
