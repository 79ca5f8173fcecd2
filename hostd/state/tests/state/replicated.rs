//! The replicated pool's decisions. `hostd-dev` tests them against real Ceph.
#![allow(clippy::unwrap_used)] // tests

use std::collections::BTreeSet;

use api::FaultCode;
use api::hosts::DiskInfo;
use api::ids::{HostId, PoolDiskId, PoolId, TaskId, VolumeId};
use api::pools::replicated::{DiskChoice, PoolRecover, ReplicationPlanRequest};
use api::pools::{HostDisk, PoolPhase, Replicated};
use api::tasks::TaskPhase;
use api::units::{Mib, Percent};
use api::users::Secret;
use api::volumes::VolumePhase;
use hostd_state::records::pools::replicated::{
    CephHealth, CephKeys, DiskHealth, DiskPhase, Layout, Stage,
};
use hostd_state::rules::placement;
use hostd_state::transitions::pools::replicated::ReplicationChange as Change;
use hostd_state::transitions::pools::replicated::monitors::{Quorum, next_change};
use hostd_state::transitions::pools::replicated::plan::{self, Offer, Offers};
use hostd_state::transitions::pools::replicated::recovery::{self, FoundDisk};
use hostd_state::{Command, Report};
use proptest::prelude::*;
use uuid::Uuid;

use crate::common::*;

const POOL: PoolId = PoolId(Uuid::from_u128(70));
const GIB: u64 = 1 << 30;

fn host(index: usize) -> HostId {
    HostId(Uuid::from_u128(100 + index as u128))
}

fn keys() -> CephKeys {
    let key = || Secret("secret key".to_owned());
    CephKeys {
        monitor: key(),
        manager: key(),
        admin: key(),
        client: key(),
    }
}

/// Hosts `h0` and so on with 16 GiB. Each has the blank disks `a` and `b`, and `used`.
struct Site {
    world: World,
    offers: Offers,
    minted: u128,
}

impl Site {
    fn new(hosts: usize) -> Self {
        let (mut world, mut offers) = (World::default(), Offers::new());
        for index in 0..hosts {
            let text = format!("h{index}");
            if index > 0 {
                world.joined(host(index), &text);
            }
            world.ok(register(host(index), &text, 16 << 10));
            let disk = |id: &str| HostDisk {
                id: Some(id.to_owned()),
                unusable: None,
                disk: DiskInfo {
                    size_bytes: 32 * GIB,
                    blank: id != "used",
                    content: "XFS file system".to_owned(),
                    ..DiskInfo::default()
                },
            };
            let offer = Offer {
                disks: ["a", "b", "used"].map(disk).into(),
                management: Some([192, 0, 2, index as u8].into()),
                ..Offer::default()
            };
            offers.insert(host(index), offer);
        }
        world.ok(raise());
        Self {
            world,
            offers,
            minted: 500,
        }
    }

    /// A pool in service on disk `a` of the first three hosts.
    fn serving(hosts: usize) -> Self {
        let mut site = Self::new(hosts);
        site.create();
        site.all_up();
        site.ok(Change::Formed);
        for index in 0..hosts {
            let (pool, host, report) = (POOL, host(index), Report::Ready);
            site.world.ok(Command::PoolObserved { pool, host, report });
        }
        site
    }

    fn request(disks: &[(usize, &str)]) -> ReplicationPlanRequest {
        let choice = |(index, disk): &(usize, &str)| DiskChoice {
            host: by_name(&format!("h{index}")),
            disk: (*disk).to_owned(),
            erase: false,
        };
        ReplicationPlanRequest {
            disks: disks.iter().map(choice).collect(),
            ..ReplicationPlanRequest::default()
        }
    }

    fn mint(&mut self) -> PoolDiskId {
        self.minted += 1;
        PoolDiskId(Uuid::from_u128(self.minted))
    }

    fn create(&mut self) -> TaskId {
        let request = Self::request(&[(0, "a"), (1, "a"), (2, "a")]);
        let selection = plan::select(&self.world.state, &self.offers, &request).unwrap();
        let task = self.world.task();
        let change = Change::Create {
            task,
            name: name("fast"),
            settings: selection.settings(&Replicated::default()),
            keys: keys(),
            network: selection.network,
            disks: selection.new_disks(|| self.mint()),
            addresses: selection.addresses,
            voters: Vec::new(),
        };
        self.ok(change);
        task
    }

    fn disks(&mut self, add: &[(usize, &str)], remove: &[PoolDiskId]) -> Option<Change> {
        let selection = plan::select(&self.world.state, &self.offers, &Self::request(add)).ok()?;
        Some(Change::Disks {
            task: self.world.task(),
            add: selection.new_disks(|| self.mint()),
            remove: remove.to_vec(),
            keep: Vec::new(),
            addresses: selection.addresses,
        })
    }

    fn ok(&mut self, change: Change) -> Option<TaskId> {
        self.world.ok(command(change)).outcome.task
    }

    fn layout(&self) -> &Layout {
        self.world.state.replicated_pool().unwrap().1
    }

    fn disk(&self, index: usize) -> PoolDiskId {
        self.layout().disks_of(host(index)).next().unwrap().id
    }

    fn all_up(&mut self) {
        let used = Percent(1);
        let disks = self.layout().disks.iter();
        self.ok(Change::Health(CephHealth {
            has_quorum: true,
            spare_monitors: 1,
            disks: disks.map(|it| DiskHealth { id: it.id, used }).collect(),
            ..CephHealth::default()
        }));
    }

    fn phase(&self, task: TaskId) -> &TaskPhase {
        &self.world.state.task(task).unwrap().phase
    }

    /// The next change of monitors, if those of `down` hosts are out of the quorum.
    fn monitor_change(&self, voters: &[usize], down: &[usize]) -> Option<Change> {
        let monitors = |skipped: &[usize]| -> BTreeSet<String> {
            let disks = self.layout().disks.iter();
            let disks = disks.filter(|disk| skipped.iter().all(|it| host(*it) != disk.host));
            disks.filter_map(|disk| disk.monitor.clone()).collect()
        };
        let quorum = Quorum {
            members: monitors(&[]),
            active: monitors(down),
        };
        let desired = self.world.state.desired_replication().unwrap();
        let voters = voters.iter().map(|it| host(*it)).collect();
        let (disk, is_wanted) = next_change(&desired, &voters, &quorum)?;
        Some(Change::Monitor {
            disk,
            is_wanted,
            version: self.layout().version,
        })
    }
}

/// The hosts of [`three::world`] with the pool `fast`, whose disks are in three further hosts.
pub(crate) fn serving_three() -> World {
    let mut site = Site::new(3);
    site.world = three::world();
    for index in 0..3 {
        let text = format!("h{index}");
        site.world.joined(host(index), &text);
        site.world.ok(register(host(index), &text, 16 << 10));
    }
    site.world.ok(raise());
    site.create();
    site.all_up();
    site.ok(Change::Formed);
    let hosts: Vec<_> = site.world.state.hosts().map(|it| it.id).collect();
    for host in hosts {
        let (pool, report) = (POOL, Report::Ready);
        site.world.ok(Command::PoolObserved { pool, host, report });
    }
    site.world
}

fn command(change: Change) -> Command {
    let (pool, change) = (POOL, Box::new(change));
    Command::Replication { pool, change }
}

#[test]
fn a_plan_shows_the_pool_or_names_what_is_in_the_way() {
    let mut site = Site::new(3);
    let preview = |site: &Site, request| plan::preview(&site.world.state, &site.offers, &request);
    let all = || ReplicationPlanRequest {
        all_blank_disks: true,
        ..ReplicationPlanRequest::default()
    };
    let plan = preview(&site, all()).unwrap();
    assert_eq!((plan.disks.len(), plan.failures_tolerated), (6, 1));
    assert_eq!(plan.hosts[0].memory_mib, Mib(2 * 1280 + 512));
    assert_eq!(plan.usable_bytes / GIB, 55, "90 % of twice 31 GiB");
    let lopsided = Site::request(&[(0, "a"), (0, "b"), (1, "a"), (2, "a")]);
    let plan = preview(&site, lopsided).unwrap();
    assert_eq!((plan.usable_bytes / GIB, plan.warnings.len()), (27, 2));

    for (disks, message) in [
        (&[(0, "a"), (0, "b"), (1, "a")][..], "would have them in 2"),
        (&[(0, "z")], "host `h0` has no disk `z`"),
        (&[(0, "a"), (0, "a")], "is named twice"),
        (&[(1, "used")], "`used` of host `h1` holds data: XFS"),
    ] {
        let refused = preview(&site, Site::request(disks)).unwrap_err();
        assert!(refused.message.contains(message), "{refused}");
    }
    site.world.ok(register(host(2), "h2", 3 << 10));
    let refused = preview(&site, all()).unwrap_err();
    assert!(refused.message.contains("`h2` has 2560 MiB"), "{refused}");
    site.offers.get_mut(&host(1)).unwrap().storage = Some([10, 0, 0, 1].into());
    let refused = preview(&site, all()).unwrap_err();
    assert!(refused.message.contains("`h0` has none"), "{refused}");
}

#[test]
fn a_plan_refuses_settings_out_of_range_with_or_without_a_pool() {
    for site in [Site::new(3), Site::serving(3)] {
        let request = ReplicationPlanRequest {
            all_blank_disks: true,
            reserve_percent: Some(100),
            ..ReplicationPlanRequest::default()
        };
        let refused = plan::preview(&site.world.state, &site.offers, &request).unwrap_err();
        assert_eq!(refused.message, "`reserve_percent` cannot be 100");
    }
}

#[test]
fn placement_leaves_the_pools_memory_alone_and_no_view_shows_a_key() {
    let site = Site::serving(4);
    let state = &site.world.state;
    let free = |index| placement::free(state, state.host(host(index)).unwrap()).0;
    assert_eq!(free(3) - free(0), 1792);
    let view = state.pool_view(state.pool(POOL).unwrap());
    assert_eq!(view.phase, PoolPhase::Ready);
    assert!(!serde_json::to_string(&view).unwrap().contains("secret"));
}

#[test]
fn a_failed_creation_erases_its_disks_before_the_pool_disappears() {
    let mut site = Site::new(3);
    let task = site.create();
    let (disk, fault) = (site.disk(1), Some(fault(FaultCode::DiskFailed)));
    site.ok(Change::DiskObserved { disk, fault });
    let TaskPhase::Failed { error } = site.phase(task) else {
        panic!("the task did not fail");
    };
    assert!(error.message.starts_with("disk `a` of host `h1`"));
    for index in 0..3 {
        let (pool, host, disk) = (POOL, host(index), site.disk(index));
        assert!(site.world.state.pool(pool).unwrap().waits_for_daemons(host));
        site.ok(Change::DiskErased { disk });
        site.world.ok(Command::PoolRemoved { pool, host });
    }
    assert!(site.world.state.replicated_pool().is_none());
}

#[test]
fn a_disk_is_erased_only_after_a_current_report_that_it_is_drained() {
    let mut site = Site::serving(3);
    let disk = site.disk(0);
    let alone = command(site.disks(&[], &[disk]).unwrap());
    assert!(site.world.refused(alone).contains("needs disks in 3 hosts"));
    let replace = site.disks(&[(0, "b")], &[disk]).unwrap();
    let task = site.ok(replace).unwrap();
    let version = site.layout().version;
    site.ok(Change::DiskErased { disk });
    site.ok(Change::DiskDrained { disk, version });
    assert_eq!(site.layout().disk(disk).unwrap().phase, DiskPhase::Draining);
    assert_eq!(
        site.monitor_change(&[], &[]),
        None,
        "two monitors would remain"
    );

    site.all_up();
    while let Some(change) = site.monitor_change(&[], &[]) {
        site.ok(change);
    }
    let stale = command(Change::DiskDrained { disk, version });
    assert!(site.world.refused(stale).starts_with("revision_conflict"));
    let version = site.layout().version;
    site.ok(Change::DiskDrained { disk, version });
    assert_eq!(site.phase(task), &TaskPhase::Running);
    site.ok(Change::DiskErased { disk });
    assert_eq!(site.phase(task), &TaskPhase::Succeeded);
    assert_eq!(site.layout().monitors().len(), 3);
}

#[test]
fn a_disk_stays_if_its_replacement_fails() {
    let mut site = Site::serving(3);
    let old = site.disk(0);
    let replace = site.disks(&[(0, "b")], &[old]).unwrap();
    let task = site.ok(replace).unwrap();
    let (disk, fault) = (
        site.layout().disks[3].id,
        Some(fault(FaultCode::DiskFailed)),
    );
    site.ok(Change::DiskObserved { disk, fault });
    assert!(matches!(site.phase(task), TaskPhase::Failed { .. }));
    assert_eq!(site.layout().disk(old).unwrap().phase, DiskPhase::Active);
}

#[test]
fn a_monitor_moves_to_a_voter_by_joining_before_the_other_leaves() {
    let mut site = Site::serving(4);
    let add = site.disks(&[(3, "a")], &[]).unwrap();
    site.ok(add);
    site.all_up();
    assert_eq!(site.monitor_change(&[0, 1, 2], &[1]), None);
    site.ok(site.monitor_change(&[1, 2, 3], &[]).unwrap());
    assert_eq!(site.layout().monitors().len(), 4);
    assert_eq!(
        site.monitor_change(&[1, 2, 3], &[1]),
        None,
        "no quorum would remain"
    );
    site.ok(site.monitor_change(&[1, 2, 3], &[]).unwrap());
    assert!(site.layout().disks[0].monitor.is_none());
    assert_eq!(site.monitor_change(&[1, 2, 3], &[]), None);
}

#[test]
fn of_two_hosts_that_asked_ceph_at_once_only_one_may_stop() {
    let mut site = Site::serving(3);
    let stop = |index, assumed: Option<&[usize]>| Change::Stop {
        host: host(index),
        assumed: assumed.map(|it| it.iter().map(|it| host(*it)).collect()),
        is_power_action: true,
    };
    site.ok(stop(0, Some(&[0])));
    let second = site.world.refused(command(stop(1, Some(&[1]))));
    assert!(second.starts_with("unsafe_to_stop: host `h0`"), "{second}");
    site.ok(stop(1, None));
}

#[test]
fn a_locked_disk_stops_a_recovery_or_counts_as_missing() {
    let (old, mut new) = (Site::serving(3), Site::new(3));
    let desired = old.world.state.desired_replication().unwrap();
    for index in 0..3 {
        let (disk, label) = ("a".to_owned(), desired.label(old.disk(index), 18));
        let offer = new.offers.get_mut(&host(index)).unwrap();
        offer.found.push(FoundDisk {
            disk,
            label,
            is_locked: index == 2,
        });
    }
    let task = new.world.task();
    let prepare = |without_missing_disks| {
        let request = PoolRecover {
            name: name("fast"),
            without_missing_disks,
        };
        recovery::prepare(&new.world.state, &new.offers, &request, (task, keys()))
    };
    let message = prepare(false).unwrap_err().message;
    assert!(message.ends_with("locked: `a` of host `h2`"), "{message}");
    let disks = prepare(true).unwrap().1.disks;
    assert_eq!(disks.iter().filter(|it| it.monitor.is_some()).count(), 2);
}

#[test]
fn a_plan_names_the_host_that_does_not_encrypt() {
    let mut site = Site::new(3);
    for index in 0..2 {
        site.offers.get_mut(&host(index)).unwrap().encrypts = true;
    }
    let request = ReplicationPlanRequest {
        all_blank_disks: true,
        ..ReplicationPlanRequest::default()
    };
    let preview = plan::preview(&site.world.state, &site.offers, &request);
    let mut warnings = preview.unwrap().warnings;
    warnings.retain(|it| it.contains("unencrypted"));
    assert_eq!(warnings, ["host `h2` stores its copies unencrypted"]);
}

#[test]
fn deleting_a_pool_that_was_not_recovered_erases_nothing() {
    let (old, mut new) = (Site::serving(3), Site::new(3));
    let desired = old.world.state.desired_replication().unwrap();
    for index in 0..2 {
        let (disk, label) = ("a".to_owned(), desired.label(old.disk(index), 18));
        let offer = new.offers.get_mut(&host(index)).unwrap();
        offer.found.push(FoundDisk {
            disk,
            label,
            is_locked: false,
        });
    }
    let task = new.world.task();
    let prepare = |without_missing_disks| {
        let request = PoolRecover {
            name: name("fast"),
            without_missing_disks,
        };
        recovery::prepare(&new.world.state, &new.offers, &request, (task, keys()))
    };
    assert!(
        prepare(false)
            .unwrap_err()
            .message
            .contains("`a` of host `h2`")
    );
    let (pool, recovery) = prepare(true).unwrap();
    new.ok(Change::Recover(recovery));
    assert_eq!(new.layout().stage, Stage::Recovering);
    assert_eq!(new.layout().monitors().len(), 2);
    let fault = fault(FaultCode::Timeout);
    new.ok(Change::TimedOut { fault });
    assert!(new.layout().disks.iter().all(|disk| disk.stays()));
    let task = new.world.task();
    new.world.ok(Command::PoolDelete { pool, task });
    assert_eq!(new.layout().disks, []);
}

#[test]
fn an_incomplete_volume_is_recovered_as_failed() {
    let (old, mut new) = (Site::serving(3), Site::new(3));
    new.world.ok(raise());
    let desired = old.world.state.desired_replication().unwrap();
    for index in 0..3 {
        let (disk, label) = ("a".to_owned(), desired.label(old.disk(index), 18));
        let offer = new.offers.get_mut(&host(index)).unwrap();
        offer.found.push(FoundDisk {
            disk,
            label,
            is_locked: false,
        });
    }
    let request = PoolRecover {
        name: name("fast"),
        without_missing_disks: false,
    };
    let fresh = (new.world.task(), keys());
    let prepared = recovery::prepare(&new.world.state, &new.offers, &request, fresh);
    new.ok(Change::Recover(prepared.unwrap().1));
    let ids = [901, 902].map(|it| VolumeId(Uuid::from_u128(it)));
    let volumes = Vec::from(ids.map(|id| recovery::RecoveredVolume {
        key: None,
        id,
        name: None,
        size: Mib(64),
        moved_to: None,
        is_incomplete: id == ids[1],
    }));
    new.ok(Change::Recovered { volumes });
    let [whole, half] = ids.map(|id| new.world.state.volume(id).unwrap());
    assert_eq!(whole.phase, VolumePhase::Ready);
    assert_eq!(half.phase, VolumePhase::Failed);
    assert_eq!(
        half.condition.as_ref().unwrap().code,
        FaultCode::VolumeIncomplete
    );
}

#[test]
fn a_small_disk_or_a_zone_cannot_spend_the_pools_margin() {
    let mut site = Site::serving(3);
    let (id, used) = (site.disk(0), Percent(70));
    site.ok(Change::Health(CephHealth {
        has_quorum: true,
        disks: vec![DiskHealth { id, used }],
        ..CephHealth::default()
    }));
    site.offers.get_mut(&host(0)).unwrap().disks[1]
        .disk
        .size_bytes = 4 * GIB;
    let add = command(site.disks(&[(0, "b")], &[]).unwrap());
    assert!(site.world.refused(add).contains("limit all disks to 66%"));

    let zone = |index, text: &str| Command::HostZoneSet {
        host: host(index),
        zone: Some(name(text)),
    };
    for (index, text) in ["a", "b", "c"].into_iter().enumerate() {
        site.world.ok(zone(index, text));
    }
    site.world.ok(zone(2, "d"));
    assert!(site.world.refused(zone(2, "a")).contains("three zones"));
}

#[test]
fn only_an_unavailable_pool_is_deleted_with_its_volumes() {
    let mut site = Site::serving(3);
    for (volume, text) in [(ROOT, "root"), (three::DATA, "data")] {
        let mut create = site.world.volume_create(volume, text, 64);
        if let Command::VolumeCreate {
            spec, host: near, ..
        } = &mut create
        {
            (spec.pool, *near) = (Some(by_name("fast")), host(0));
        }
        site.world.ok(create);
        let report = Report::Ready;
        site.world.ok(Command::VolumeObserved { volume, report });
    }
    let mut spec = three::on_disks("web", &["root"]);
    spec.host = Some(by_name("h0"));
    let mut vm = create(WEB, spec);
    if let Command::VmCreate { host: near, .. } = &mut vm {
        *near = host(0);
    }
    site.world.ok(vm);
    let task = site.world.task();
    let refused = site.world.refused(command(Change::Abandon { task }));
    assert!(refused.contains("is available"), "{refused}");
    site.ok(Change::Health(CephHealth::default()));
    let listed = crate::trash::effects(&site.world, command(Change::Abandon { task }));
    assert!(listed.contains("volume `data` would be deleted permanently"));
    site.ok(Change::Abandon { task });
    assert_eq!(site.layout().disks, []);
    assert!(site.world.state.volume(three::DATA).is_none());
    let root = site.world.state.volume(ROOT).unwrap();
    assert_eq!(root.condition.as_ref().unwrap().code, FaultCode::VolumeLost);
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        rng_seed: proptest::test_runner::RngSeed::Fixed(5),
        ..ProptestConfig::default()
    })]

    /// `World` checks the invariants, and that a refusal changes nothing.
    #[test]
    fn no_sequence_erases_a_disk_that_was_not_drained(
        steps in prop::collection::vec((0..11_u8, 0..5_usize, 0..8_usize), 40),
    ) {
        let mut site = Site::serving(5);
        let mut drained = BTreeSet::new();
        for (kind, index, pick) in steps {
            let (disks, version) = (&site.layout().disks, site.layout().version);
            let Some(disk) = disks.get(pick % disks.len().max(1)).map(|it| it.id) else { break };
            let new = [(index, ["a", "b"][pick % 2])];
            let next = match kind {
                0 => site.disks(&new, &[]).map(command),
                1 => site.disks(&[], &[disk]).map(command),
                2 => site.disks(&new, &[disk]).map(command),
                3 => Some(command(Change::DiskObserved {
                    disk,
                    fault: (index > 1).then(|| fault(FaultCode::DiskFailed)),
                })),
                4 => {
                    drained.insert(disk);
                    Some(command(Change::DiskDrained { disk, version }))
                }
                5 => Some(command(Change::DiskErased { disk })),
                6 => site.monitor_change(&[index], &[]).map(command),
                7 => Some(Command::HostSilent { host: host(index) }),
                8 => Some(Command::HostRemove { host: host(index), force: true }),
                9 => Some(command(Change::Disks {
                    task: site.world.task(),
                    add: Vec::new(),
                    remove: Vec::new(),
                    keep: vec![disk],
                    addresses: Vec::new(),
                })),
                _ => {
                    site.all_up();
                    None
                }
            };
            let before: Vec<_> = site.layout().disks.iter().map(|it| it.id).collect();
            let _ = next.map(|it| site.world.apply(it));
            for id in before {
                let is_erased = site.layout().disk(id).is_none_or(|it| it.phase == DiskPhase::Erasing);
                prop_assert!(!is_erased || drained.contains(&id));
            }
            prop_assert!(site.layout().monitors().len() >= 2);
        }
    }
}
