//! A simulated engine for the replicated pool. It stores no data, and follows the hosts' state.

use std::collections::BTreeSet;

use api::ids::{HostId, PoolDiskId};
use api::pools::replicated::{COPIES, COPIES_MIN};
use api::units::Percent;
use hostd::storage::replicated::{DiskError, Engine, EngineError};
use hostd_state::records::pools::replicated::{
    CephHealth, Desired, DiskHealth, DiskPhase, DiskRecord, Stage,
};
use hostd_state::transitions::pools::replicated::ReplicationChange;
use hostd_state::transitions::pools::replicated::monitors::{self, Quorum};
use hostd_state::transitions::pools::replicated::recovery::FoundDisk;

#[derive(Debug)]
pub(crate) struct SimulatedEngine;

fn online(desired: &Desired) -> impl Iterator<Item = &DiskRecord> + Clone {
    let is_up = |disk: &&DiskRecord| desired.hosts.get(&disk.host).is_some_and(|it| it.is_up);
    desired.layout.disks.iter().filter(is_up)
}

fn hosts<'a>(disks: impl Iterator<Item = &'a DiskRecord>) -> BTreeSet<HostId> {
    disks.map(|disk| disk.host).collect()
}

impl Engine for SimulatedEngine {
    fn found_disks(&self) -> Vec<FoundDisk> {
        Vec::new()
    }

    fn run_disk(&self, _: &Desired, _: &DiskRecord, _: bool) -> Result<(), DiskError> {
        Ok(())
    }

    fn open_disks(&self) -> Vec<PoolDiskId> {
        Vec::new()
    }

    fn release_disk(&self, _: PoolDiskId) -> Result<(), DiskError> {
        Ok(())
    }

    fn coordinate(
        &self,
        desired: &Desired,
        voters: &BTreeSet<HostId>,
    ) -> Result<Vec<ReplicationChange>, EngineError> {
        let (layout, online) = (&desired.layout, online(desired));
        let name = |disk: &DiskRecord| disk.monitor.clone();
        let quorum = Quorum {
            members: layout.disks.iter().filter_map(name).collect(),
            active: online.clone().filter_map(name).collect(),
        };
        let copies = hosts(online.clone()).len();
        let health = CephHealth {
            has_quorum: true,
            spare_monitors: quorum
                .active
                .len()
                .saturating_sub(quorum.members.len() / 2 + 1) as u8,
            is_inactive: copies < COPIES_MIN,
            is_degraded: copies < COPIES,
            disks: (online.clone().map(|disk| disk.id))
                .map(|id| DiskHealth {
                    id,
                    used: Percent(0),
                })
                .collect(),
            ..CephHealth::default()
        };
        let can_drain = hosts(online.filter(|disk| disk.stays())).len() >= COPIES;
        let is_drained = |disk: &&DiskRecord| {
            let leaves =
                disk.phase == DiskPhase::Draining || !desired.hosts.contains_key(&disk.host);
            can_drain && leaves && disk.monitor.is_none()
        };
        let version = layout.version;
        let next = if layout.stage == Stage::Forming {
            Some(ReplicationChange::Formed)
        } else if let Some((disk, is_wanted)) = monitors::next_change(desired, voters, &quorum) {
            Some(ReplicationChange::Monitor {
                disk,
                is_wanted,
                version,
            })
        } else {
            let disk = layout.disks.iter().find(is_drained).map(|disk| disk.id);
            disk.map(|disk| ReplicationChange::DiskDrained { disk, version })
        };
        let health = ReplicationChange::Health(health);
        Ok([health].into_iter().chain(next).collect())
    }

    fn stop_coordinating(&self) {}

    fn can_stop(&self, _: &Desired, hosts: &BTreeSet<HostId>) -> Result<bool, EngineError> {
        Ok(hosts.len() <= COPIES - COPIES_MIN)
    }
}
