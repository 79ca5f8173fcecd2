//! The receiving site: recovery points, their retention, and standby VMs.

mod growth;
mod kept;
mod lost_repository;
mod moved;
mod older_site;

use api::FaultCode;
use api::ids::*;
use api::names::Ref;
use api::recovery_plans::{RecoveryKind, RecoveryStart};
use api::sites::{ReplicaRole, ReplicaSelection, SiteCreate};
use api::units::{Mib, Millis};
use api::users::Secret;
use api::vms::{VmCreate, VmPhase};
use api::volumes::VolumePhase;
use hostd_state::apply::command::storage::StorageChange;
use hostd_state::jobs::backups::*;
use hostd_state::jobs::exports::Subject;
use hostd_state::jobs::sites::*;
use hostd_state::records::backups::*;
use hostd_state::records::sites::*;
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::transitions::volumes::on_demand::CopyReport;
use hostd_state::transitions::volumes::refresh::RefreshReport;
use hostd_state::{Command, Meta, Report};
use uuid::Uuid;

use crate::common::*;

pub const SITE: SiteId = SiteId(Uuid::from_u128(90));
const MINUTE_MS: u64 = 60_000;

pub fn change(world: &mut World, change: SiteChange) {
    let change = Box::new(change);
    world.ok(Command::Site { change });
}

fn report(world: &mut World, task: TaskId, report: JobReport) {
    let change = Box::new(BackupChange::Report { task, report });
    world.ok(Command::Backup { change });
}

/// Allocates all new volumes, and starts the next job.
fn start(world: &mut World) -> Job {
    let new = world.state.volumes().filter(|it| it.task.is_some());
    for volume in new.map(|it| it.id).collect::<Vec<_>>() {
        let report = Report::Ready;
        world.ok(Command::VolumeObserved { volume, report });
    }
    let next = (world.state.hosts()).find_map(|it| world.state.next_backup_job(it.id));
    let job = next.unwrap().clone();
    report(world, job.task, JobReport::Started(job.host));
    job
}

fn commit(world: &mut World, task: TaskId) {
    let seeds = Seeds {
        ovf_environment: Some(Secret("<Environment/>".into())),
        guestinfo: Some([("metadata".to_owned(), Secret("id".into()))].into()),
        ..Seeds::default()
    };
    let firmware = PackedFirmware::default();
    report(world, task, JobReport::Restored { seeds, firmware });
}

/// Completes all jobs, and those that follow from them.
pub fn settle(world: &mut World) {
    change(world, SiteChange::Tick);
    while world.state.backup_jobs().any(|it| it.work != Work::Prune) {
        let job = start(world);
        let result = match job.work {
            Work::Scan { .. } => JobResult::Scanned {
                repository: "aa".repeat(32),
                missing: Vec::new(),
                ignored: 0,
            },
            Work::Backup { .. } => JobResult::BackedUp(Box::new(Stored {
                snapshot: "ee".repeat(32),
                contents: contents(&[64]),
                checkpoint: None,
                stats: None,
            })),
            _ => JobResult::Done,
        };
        if job.restore().is_some() {
            commit(world, job.task);
        }
        let next = world.task();
        report(world, job.task, JobReport::Succeeded { result, next });
        change(world, SiteChange::Tick);
    }
}

/// Pairs with a quota of 1 GiB and a retention lock of three hours.
pub fn paired(world: World) -> World {
    paired_at_level(world, hostd_state::apply::level::LEVEL)
}

fn paired_at_level(mut world: World, level: u32) -> World {
    world.ok(Command::LevelRaise { level });
    let new = NewSite {
        site: SITE,
        task: world.task(),
        host: HOST,
        spec: SiteCreate {
            name: name("main"),
            code: None,
            local_addresses: vec!["192.0.2.1:443".into()],
            host: None,
            target: None,
            quota: Some(Mib(1024)),
            lock_hours: Some(3),
        },
        token_hash: "11".repeat(32),
        local_token: Secret("local".into()),
        passphrase: Secret("ours".into()),
    };
    change(&mut world, SiteChange::Create(Box::new(new)));
    settle(&mut world);
    let pair = SiteChange::Pair {
        site: SITE,
        peer: SiteAccess {
            addresses: vec!["192.0.2.2:443".into()],
            fingerprint: "cc".repeat(32),
            token: Secret("dd".repeat(32)),
            repository: "bb".repeat(32),
            passphrase: Secret("ff".repeat(32)),
        },
        token_hash: "22".repeat(32),
    };
    change(&mut world, pair);
    world
}

fn source() -> World {
    let mut world = World::furnished();
    world.volume(ROOT, "root");
    let spec = VmCreate {
        nics: vec![nic("lan")],
        tags: vec![name("prod")],
        ..three::on_disks("web", &["root"])
    };
    world.ok(create(WEB, spec));
    world
}

/// A backup of VM `web` with disks of these sizes.
pub fn contents(sizes: &[u64]) -> Contents {
    let world = source();
    let (mut contents, _) = (world.state.backup_contents(world.vm(WEB), world.at)).unwrap();
    contents.config.disks = vec![disk("root"); sizes.len()];
    contents.disks = vec![contents.disks[0].clone(); sizes.len()];
    for (disk, size) in contents.disks.iter_mut().zip(sizes) {
        disk.size = Mib(*size);
    }
    contents
}

/// The other site offers a snapshot of each VM, and asks to keep a single point.
fn offer(world: &mut World, keys: &[VmId], number: u64) {
    // After a failback to the other site, that site's epoch is this one's.
    let own = world
        .state
        .replicas()
        .filter(|it| it.role == ReplicaRole::Standby);
    let epoch = own.map(|it| it.epoch).fold(1, u32::max);
    let vms = keys.iter().map(|key| ReplicaStatus {
        key: *key,
        name: name("web"),
        project: name("default"),
        pools: Vec::new(),
        role: ReplicaRole::Source,
        epoch,
        rpo_minutes: 15,
        keep_points: 1,
        is_up: true,
        is_sending: false,
        is_rewound: false,
        point: Some(PointStatus {
            snapshot: format!("{number:064x}"),
            taken_at: Millis(number),
            sent_bytes: 0,
            answers: None,
        }),
        rejected: None,
        request: None,
        problem: None,
    });
    let status = SiteChange::Status {
        site: SITE,
        asked_revision: world.state.revision(),
        status: SiteStatus {
            is_pruning: false,
            level: None,
            vms: vms.collect(),
        },
    };
    change(world, status);
}

fn receive(world: &mut World, number: u64, sizes: &[u64]) {
    receive_contents(world, number, contents(sizes));
}

fn receive_contents(world: &mut World, number: u64, contents: Contents) {
    offer(world, &[WEB], number);
    let (vm, _, snapshot) = world.state.offered_points().remove(0);
    let contents = Box::new(contents);
    change(
        world,
        SiteChange::Accept {
            vm,
            snapshot,
            contents,
        },
    );
}

fn with_standby(sizes: &[u64]) -> World {
    let mut world = paired(World::furnished());
    receive(&mut world, 1, sizes);
    settle(&mut world);
    world
}

fn replica(world: &World) -> &ReplicaRecord {
    world.state.replicas().find(|it| it.key == WEB).unwrap()
}

fn volumes(world: &World) -> Vec<VolumeId> {
    let disks = &world.vm(replica(world).vm).disks;
    disks.iter().map(|disk| disk.volume).collect()
}

fn number_of(point: &BackupRecord) -> u64 {
    u64::from_str_radix(&point.stored.as_ref().unwrap().snapshot, 16).unwrap()
}

/// The number of the point that each disk holds or is copying.
fn targets(world: &World) -> Vec<u64> {
    let number = |id| {
        let target = world.state.volume(id).unwrap().target_backup().unwrap();
        number_of(world.state.backup(target.backup).unwrap())
    };
    volumes(world).into_iter().map(number).collect()
}

fn cause(world: &World) -> &str {
    &replica(world).condition.as_ref().unwrap().cause
}

#[test]
fn a_standby_keeps_its_volumes_unless_a_disk_shrinks_or_is_removed() {
    let mut world = with_standby(&[64, 64, 64]);
    let old = volumes(&world);
    receive(&mut world, 2, &[128, 32]);
    settle(&mut world);
    assert_eq!((volumes(&world)[0], targets(&world)), (old[0], vec![2, 2]));
    let volume = |index: usize| world.state.volume(old[index]).unwrap();
    assert_eq!(volume(0).size, Mib(128));
    assert_eq!(
        [volume(1).phase, volume(2).phase],
        [VolumePhase::Deleting; 2]
    );
}

#[test]
fn a_failed_restore_never_leaves_a_mix_of_points_applied() {
    let mut world = with_standby(&[64]);
    let first = replica(&world).receiving.applied;
    receive(&mut world, 2, &[64, 64]);
    let task = start(&mut world).task;
    report(
        &mut world,
        task,
        JobReport::Failed(fault(FaultCode::Unavailable)),
    );
    assert_eq!(targets(&world), [1]);
    assert_eq!(replica(&world).receiving.applied, first);

    world.at.0 += MINUTE_MS;
    change(&mut world, SiteChange::Tick);
    let task = start(&mut world).task;
    commit(&mut world, task);
    report(
        &mut world,
        task,
        JobReport::Failed(fault(FaultCode::Unavailable)),
    );
    assert_eq!(targets(&world), [2, 2]);
    assert_eq!(replica(&world).receiving.applied, None);

    world.at.0 += MINUTE_MS;
    settle(&mut world);
    let receiving = &replica(&world).receiving;
    assert_eq!(receiving.applied, Some(receiving.points[1].backup));
}

#[test]
fn a_failover_to_the_applied_point_does_not_wait_for_a_newer_one() {
    let mut world = with_standby(&[64]);
    let id = replica(&world).vm;
    assert!(world.vm(id).nics.is_empty() && world.vm(id).tags.is_empty());
    receive(&mut world, 2, &[64]);
    let run = SiteChange::Run {
        plan: world.state.recovery_plans().next().unwrap().id,
        kind: RecoveryKind::Failover,
        request: RecoveryStart {
            at: Some(Millis(1)),
            ..RecoveryStart::default()
        },
    };
    change(&mut world, run);
    change(&mut world, SiteChange::Tick);
    assert_eq!(
        replica(&world)
            .receiving
            .recovered_from
            .as_ref()
            .unwrap()
            .taken_at,
        Millis(1)
    );
    let vm = world.vm(id);
    assert_eq!((vm.phase, vm.uuid()), (VmPhase::Starting, WEB.0));
    assert_eq!(vm.nics[0].mac, source().vm(WEB).nics[0].mac);
    assert_eq!(vm.tags, [name("prod")]);
    assert!(vm.ovf_environment.is_some());
    assert_eq!(vm.tools.guestinfo["metadata"].0, "id");
}

#[test]
fn the_lock_keeps_the_last_hour_and_one_point_of_each_earlier_hour() {
    let mut world = paired(World::furnished());
    for minute in (30..=330).step_by(25) {
        world.at = Millis((minute - 25) * MINUTE_MS);
        world.pass(25);
        receive(&mut world, minute, &[64]);
        settle(&mut world);
    }
    let kept: Vec<u64> = world.state.backups().map(number_of).collect();
    assert_eq!(kept, [130, 180, 255, 280, 305, 330]);
}

#[test]
fn a_jump_of_the_clock_neither_ends_nor_extends_the_lock() {
    for (level, kept) in [(5, 1), (6, 4)] {
        let mut world = paired_at_level(World::furnished(), level);
        let (today, jump_ms) = (world.at, 2 * 24 * 60 * MINUTE_MS);
        for number in 1..=4 {
            receive(&mut world, number, &[64]);
            settle(&mut world);
        }
        world.at.0 += jump_ms;
        assert!(level == 5 || world.state.is_due(world.at));
        world.pass(1);
        change(&mut world, SiteChange::Tick);
        assert_eq!(replica(&world).receiving.points.len(), kept);
        assert_eq!(world.state.date_error_ms(world.at) >= jump_ms, level == 6);

        world.at = today;
        world.pass(3 * 60 + 2);
        change(&mut world, SiteChange::Tick);
        assert_eq!(replica(&world).receiving.points.len(), 1);
    }
}

fn set_paused(world: &mut World, paused: bool) {
    let update = serde_json::from_value(serde_json::json!({ "paused": paused })).unwrap();
    change(world, SiteChange::Update { site: SITE, update });
}

#[test]
fn a_paused_site_changes_nothing_and_its_last_good_point_can_be_recovered() {
    let mut world = with_standby(&[64]);
    // This point claims to be older than the good one.
    receive(&mut world, 0, &[64]);
    let points = &replica(&world).receiving.points;
    assert_eq!(points[1].status.taken_at, points[0].received_at);
    settle(&mut world);
    offer(&mut world, &[WEB], 2);
    set_paused(&mut world, true);
    offer(&mut world, &[WEB, DB], 3);
    assert!(world.state.offered_points().is_empty());
    assert_eq!(world.state.replicas().count(), 1);

    world.pass(600);
    settle(&mut world);
    let run = SiteChange::Run {
        plan: world.state.recovery_plans().next().unwrap().id,
        kind: RecoveryKind::Failover,
        request: RecoveryStart {
            at: Some(Millis(1)),
            ..RecoveryStart::default()
        },
    };
    change(&mut world, run);
    settle(&mut world);
    let used = replica(&world).receiving.recovered_from.as_ref().unwrap();
    assert_eq!(used.taken_at, Millis(1));

    set_paused(&mut world, false);
    assert!(world.state.site(SITE).unwrap().condition.is_some());
    offer(&mut world, &[WEB], 3);
    assert!(world.state.site(SITE).unwrap().condition.is_none());
}

#[test]
fn a_failing_check_is_shown_until_the_point_is_accepted() {
    let mut world = with_standby(&[64]);
    offer(&mut world, &[WEB], 2);
    let (vm, _, snapshot) = world.state.offered_points().remove(0);
    let fault = fault(FaultCode::Unavailable);
    let failed = SiteChange::CheckFailed {
        vm,
        snapshot,
        fault,
    };
    change(&mut world, failed);
    assert!(cause(&world).starts_with("could not check"));
    receive(&mut world, 2, &[64]);
    assert_eq!(replica(&world).condition, None);
}

#[test]
fn a_prune_needs_no_deletion_and_briefly_holds_back_transfers_when_overdue() {
    let mut world = with_standby(&[64]);
    let site = world.state.site(SITE).unwrap().clone();
    for (hours, prunes, drains) in [
        (23, 0, false),
        (24, 1, false),
        (72, 1, true),
        (73, 1, false),
    ] {
        world.at = Millis(site.created_at.0 + hours * 60 * MINUTE_MS);
        settle(&mut world);
        assert_eq!(world.state.backup_jobs().count(), prunes);
        assert_eq!(world.state.drains_for_prune(&site, world.at), drains);
    }
}

#[test]
fn bad_points_leave_the_standby_as_it_was() {
    let mut world = with_standby(&[64]);
    receive(&mut world, 2, &[0]);
    assert!(cause(&world).contains("rejected"), "{}", cause(&world));
    assert!(world.state.offered_points().is_empty());
    receive(&mut world, 3, &[2048]);
    assert!(cause(&world).contains("quota"), "{}", cause(&world));
    assert_eq!(targets(&world), [1]);
    // As another VM's point, a locked snapshot could expire early.
    offer(&mut world, &[WEB, DB], 1);
    assert!(world.state.offered_points().is_empty());
}

#[test]
fn a_release_deletes_the_standby_with_its_volumes_and_points() {
    let mut world = with_standby(&[64]);
    receive(&mut world, 2, &[64, 64]);
    let (site, vm) = (SITE, replica(&world).vm);
    let selection = ReplicaSelection {
        vms: vec![Ref::Id(vm.0)],
        force: true,
    };
    change(&mut world, SiteChange::Release { site, selection });
    world.ok(Command::VmRemoved { vm });
    change(&mut world, SiteChange::Tick);
    settle(&mut world);
    let state = &world.state;
    assert_eq!((state.replicas().count(), state.backups().count()), (0, 0));
    assert!(state.volumes().all(|it| it.phase == VolumePhase::Deleting));
}

fn take_snapshot(world: &mut World) {
    let (vm, task) = (WEB, world.task());
    world.ok(Command::VmSnapshot {
        vm,
        task,
        act: SnapshotAct::Take,
        name: name("before"),
        memory: false,
        skip_freeze: false,
    });
    let (report, held) = (Report::Ready, false);
    world.ok(Command::VmSnapshotObserved {
        vm,
        task,
        report,
        held,
    });
}

/// Protects `web`, and makes it a standby after the other site has taken it over.
fn reversed(mut world: World) -> World {
    let site = SITE;
    let update = serde_json::from_str(r#"{"rules": [{"tags": ["prod"]}]}"#).unwrap();
    change(&mut world, SiteChange::Update { site, update });
    offer(&mut world, &[WEB], 1);
    assert!(world.state.offered_points().is_empty());
    let selection = ReplicaSelection::default();
    change(&mut world, SiteChange::Reprotect { site, selection });
    settle(&mut world);
    world
}

#[test]
fn a_point_without_disk_identities_overwrites_no_original_volume() {
    let mut world = reversed(paired(source()));
    receive(&mut world, 1, &[64]);
    settle(&mut world);
    let (new, old) = (volumes(&world), world.state.volume(ROOT).unwrap());
    assert!(new != [ROOT] && old.on_demand.is_none() && old.phase == VolumePhase::Ready);
    assert!(
        replica(&world)
            .review
            .as_ref()
            .unwrap()
            .contains("`root-replaced`")
    );
    receive(&mut world, 2, &[64]);
    settle(&mut world);
    assert_eq!((volumes(&world), targets(&world)), (new, vec![2]));
}

#[test]
fn disks_with_one_lineage_keep_their_volumes_when_they_are_reordered() {
    let source = paired(source());
    let (mut point, _) = (source.state.backup_contents(source.vm(WEB), source.at)).unwrap();
    point.config.disks.extend_from_within(..);
    point.disks.extend_from_within(..);
    point
        .references
        .as_mut()
        .unwrap()
        .disks
        .extend_from_within(..);
    point.disks[1].name = name("root-replaced");
    let mut world = paired(World::furnished());
    let [first, second] = [1, 2].map(|number| {
        point.disks.reverse();
        receive_contents(&mut world, number, point.clone());
        settle(&mut world);
        volumes(&world)
    });
    assert_eq!(first, [second[1], second[0]]);
}

#[test]
fn an_update_flags_the_vms_that_level_5_has_merged_with_a_point() {
    for is_merged in [false, true] {
        let mut world = reversed(paired_at_level(source(), 5));
        if is_merged {
            receive(&mut world, 1, &[64]);
            settle(&mut world);
            assert_eq!(volumes(&world), [ROOT]);
        }
        world.ok(raise());
        for vms in [vec![], vec![Ref::Id(WEB.0)]] {
            assert_eq!(replica(&world).review.is_some(), is_merged);
            let (site, selection) = (SITE, ReplicaSelection { vms, force: false });
            change(&mut world, SiteChange::Reprotect { site, selection });
        }
        assert_eq!(replica(&world).review, None);
    }
}

#[test]
fn earlier_points_survive_a_round_trip_and_are_applied_only_on_request() {
    for level in [5, 6] {
        let mut world = paired_at_level(World::furnished(), level);
        receive(&mut world, 1, &[64]);
        settle(&mut world);
        complete_copies(&mut world);
        fail_over(&mut world);
        let (site, vm) = (SITE, replica(&world).vm);
        let kill = world.kill(vm);
        world.ok(kill);
        world.ok(observed(vm, 1, died()));
        for _ in 0..2 {
            let selection = ReplicaSelection::default();
            change(&mut world, SiteChange::Reprotect { site, selection });
            peer_becomes(&mut world, ReplicaRole::Source, 3);
        }
        settle(&mut world);
        let standby = replica(&world);
        assert_eq!(
            (standby.role, standby.receiving.applied),
            (ReplicaRole::Standby, None)
        );
        assert_eq!(standby.receiving.points.len(), usize::from(level == 6));

        let (plan, now) = (world.state.recovery_plans().next().unwrap().id, world.at);
        let run = |at| {
            let request = RecoveryStart {
                at,
                ..RecoveryStart::default()
            };
            SiteChange::Run {
                plan,
                kind: RecoveryKind::Failover,
                request,
            }
        };
        let refusal = world.refused(Command::Site {
            change: Box::new(run(None)),
        });
        assert!(refusal.contains("no recovery point"), "{refusal}");
        if level == 6 {
            change(&mut world, run(Some(now)));
            settle(&mut world);
            assert_eq!(replica(&world).role, ReplicaRole::Recovered);
        }
    }
}

#[test]
fn a_former_source_keeps_its_volume_nics_and_snapshots() {
    let mut world = paired(source());
    take_snapshot(&mut world);
    let mut world = reversed(world);
    let (point, _) = (world.state.backup_contents(world.vm(WEB), world.at)).unwrap();
    receive_contents(&mut world, 1, point);
    settle(&mut world);
    assert_eq!((volumes(&world), targets(&world)), (vec![ROOT], vec![1]));
    let copy = world.state.volume(ROOT).unwrap().on_demand.clone().unwrap();
    let base = copy.refresh.unwrap().base.unwrap();
    assert_eq!(Some(base.disk.backup), replica(&world).saved_backup);
    let vm = world.vm(WEB);
    assert_eq!((vm.nics.len(), vm.snapshots.taken.len()), (1, 1));
}

#[test]
fn a_volume_with_snapshots_leaves_a_standby_only_after_its_refresh() {
    for is_complete in [false, true] {
        let mut world = paired(source());
        take_snapshot(&mut world);
        let mut world = reversed(world);
        let (mut point, _) = (world.state.backup_contents(world.vm(WEB), world.at)).unwrap();
        receive_contents(&mut world, 1, point.clone());
        settle(&mut world);
        if is_complete {
            complete_copies(&mut world);
        }
        // A smaller disk needs a new volume.
        point.disks[0].size = Mib(32);
        receive_contents(&mut world, 2, point);
        let task = start(&mut world).task;
        commit(&mut world, task);
        let root = world.state.volume(ROOT).unwrap();
        assert_eq!(root.phase, VolumePhase::Ready);
        assert_eq!(world.state.retainer(ROOT).is_some(), is_complete);
        assert_eq!(root.target_backup().is_none(), is_complete);
    }
}

fn complete_copies(world: &mut World) {
    for volume in volumes(world) {
        let record = world.state.volume(volume).unwrap();
        let change = StorageChange::Refresh(Box::new(RefreshReport {
            volume,
            id: record.copy_key().unwrap().refresh.unwrap(),
            host: record.host,
            report: CopyReport::FoundComplete,
            full_copy_cause: None,
        }));
        world.ok(Command::Storage { change });
    }
    change(world, SiteChange::Tick);
}

fn fail_over(world: &mut World) {
    let plan = world.state.recovery_plans().next().unwrap().id;
    let (kind, request) = (RecoveryKind::Failover, RecoveryStart::default());
    change(
        world,
        SiteChange::Run {
            plan,
            kind,
            request,
        },
    );
    settle(world);
}

fn peer_becomes(world: &mut World, role: ReplicaRole, epoch: u32) {
    let (site, asked_revision) = (SITE, world.state.revision());
    let mut status = world.state.site_status(site);
    (status.vms[0].role, status.vms[0].epoch) = (role, epoch);
    change(
        world,
        SiteChange::Status {
            site,
            asked_revision,
            status,
        },
    );
}

fn is_untouched(world: &World) -> bool {
    world.state.volumes().all(|it| it.on_demand.is_none())
}

/// A recovered cluster, in which neither a new point nor a failover has overwritten the standby.
fn recovered() -> World {
    let mut world = with_standby(&[64]);
    complete_copies(&mut world);
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    fail_over(&mut world);
    receive(&mut world, 2, &[64]);
    settle(&mut world);
    assert!(is_untouched(&world) && cause(&world).contains("cluster was recovered"));
    world
}

#[test]
fn a_recovered_cluster_keeps_the_disks_of_a_vm_that_was_failed_over() {
    for peer_knows in [true, false] {
        let mut world = recovered();
        let (site, vm) = (SITE, replica(&world).vm);
        let selection = ReplicaSelection {
            vms: vec![Ref::Id(vm.0)],
            force: true,
        };
        match peer_knows {
            true => peer_becomes(&mut world, ReplicaRole::FailedOver, 2),
            false => change(&mut world, SiteChange::AllowStart { site, selection }),
        }
        assert_eq!(replica(&world).role, ReplicaRole::Recovered);
        assert!(is_untouched(&world) && world.vm(vm).nics.len() == 1);
    }
}

#[test]
fn a_recovered_cluster_saves_a_standby_before_it_updates_it_again() {
    for force in [false, true] {
        let mut world = recovered();
        let selection = ReplicaSelection {
            vms: Vec::new(),
            force,
        };
        change(
            &mut world,
            SiteChange::Reprotect {
                site: SITE,
                selection,
            },
        );
        settle(&mut world);
        assert_eq!(targets(&world), [2]);
        assert_eq!(replica(&world).saved_backup.is_none(), force);
        assert_eq!(replica(&world).receiving.points.len(), 2);
    }
}

#[test]
fn a_recovered_cluster_deletes_no_standby_or_point_before_its_confirmation() {
    let mut world = recovered();
    let (site, vm) = (SITE, replica(&world).vm);
    let selection = ReplicaSelection {
        vms: vec![Ref::Id(vm.0)],
        force: true,
    };
    change(&mut world, SiteChange::Release { site, selection });
    change(&mut world, SiteChange::Tick);
    assert_eq!(world.vm(vm).phase, VmPhase::Stopped);
    world.ok(Command::RestoreConfirm);
    change(&mut world, SiteChange::Tick);
    assert_eq!(world.vm(vm).phase, VmPhase::Deleting);

    let mut world = paired(World::furnished());
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    for minute in (30..=330).step_by(25) {
        world.at = Millis((minute - 25) * MINUTE_MS);
        world.pass(25);
        receive(&mut world, minute, &[64]);
        settle(&mut world);
    }
    assert_eq!(world.state.backups().count(), 13);
    world.ok(Command::RestoreConfirm);
    change(&mut world, SiteChange::Tick);
    settle(&mut world);
    assert_eq!(world.state.backups().count(), 6);
}

#[test]
fn a_recovered_vm_yields_only_if_the_state_may_predate_its_failback() {
    let mut world = with_standby(&[64]);
    fail_over(&mut world);
    peer_becomes(&mut world, ReplicaRole::Source, 3);
    assert_eq!(replica(&world).role, ReplicaRole::Recovered);
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    assert!(world.vm(replica(&world).vm).awaits_site);
    peer_becomes(&mut world, ReplicaRole::Source, 3);
    assert_eq!(replica(&world).role, ReplicaRole::FailedOver);
}

#[test]
fn a_standby_volume_is_never_shared_and_is_exported_only_at_one_point() {
    let mut world = with_standby(&[64]);
    let volume = volumes(&world)[0];
    let export = |world: &World| world.state.export_source(Subject::Volume(volume)).ok();
    let mut spec = three::on_disks("db", &["root"]);
    (spec.disks[0].volume, spec.disks[0].read_only) = (Ref::Id(volume.0), true);
    assert_eq!(export(&world), None);
    assert!(
        world
            .refused(create(DB, spec.clone()))
            .contains("being copied")
    );
    complete_copies(&mut world);
    assert!(world.refused(create(DB, spec)).contains("is a standby"));
    let first = export(&world).unwrap();
    receive(&mut world, 2, &[64]);
    settle(&mut world);
    complete_copies(&mut world);
    assert_ne!(export(&world).unwrap(), first, "a running export fails");
}

#[test]
fn a_failover_rebuilds_a_standby_whose_host_is_unreachable_or_removed() {
    for is_removed in [false, true] {
        let (mut world, host) = (World::furnished(), three::BETA);
        world.joined(host, "beta");
        world.ok(register(host, "beta", 8192));
        world.ok(Command::NetworkObserved {
            network: LAN,
            host: Some(host),
            report: Report::Ready,
        });
        let mut world = paired(world);
        receive(&mut world, 1, &[64]);
        settle(&mut world);
        let old = replica(&world).vm;
        assert_eq!(world.vm(old).host, host);
        world.ok(Command::HostSilent { host });
        if is_removed {
            world.ok(Command::HostRemove { host, force: true });
        }
        fail_over(&mut world);
        let vm = world.vm(replica(&world).vm);
        assert_eq!((vm.host, vm.phase), (HOST, VmPhase::Starting));
        assert_eq!((vm.name.as_str(), vm.uuid()), ("web", WEB.0));
        if !is_removed {
            assert_eq!(world.vm(old).phase, VmPhase::Stopped);
            complete_copies(&mut world);
            assert_eq!(world.vm(old).phase, VmPhase::Deleting);
        }
    }
}

#[test]
fn a_standby_becomes_encrypted_with_its_source_and_stays_encrypted() {
    let mut world = with_standby(&[64, 64]);
    let (old, mut point) = (volumes(&world), contents(&[64, 64]));
    point.disks[0].encrypted = true;
    receive_contents(&mut world, 2, point);
    assert!(cause(&world).contains("has no key"), "{}", cause(&world));
    assert_eq!(targets(&world), [1, 1]);

    world.ok(crate::encryption::import(&[1]));
    world.at.0 += MINUTE_MS;
    settle(&mut world);
    let new = volumes(&world);
    assert!(world.state.is_encrypted(new[0]) && new[1] == old[1]);
    assert_eq!(
        world.state.volume(old[0]).unwrap().phase,
        VolumePhase::Deleting
    );

    // The other site cannot turn encryption off, not even with a disk that needs a new volume.
    receive(&mut world, 3, &[32, 64]);
    settle(&mut world);
    assert_eq!(targets(&world), [3, 3]);
    assert!(world.state.is_encrypted(volumes(&world)[0]));
}

#[test]
fn a_recovered_cluster_keeps_the_points_that_it_does_not_know_for_a_week() {
    let mut world = with_standby(&[64]);
    let kept = |world: &World, days: u64| {
        let now = api::units::Millis(world.at.0 + days * 86_400_000);
        world.state.site(SITE).unwrap().keeps_unknown_until(now)
    };
    assert_eq!(kept(&world, 0), None);
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    assert_eq!([kept(&world, 6), kept(&world, 8)], [Some(world.at), None]);
}
