//! What keeps a standby's data and points from being lost.

use api::FaultCode;
use serde_json::{from_value, json};

use super::*;
use crate::destroy::{assert_needs_destroy, trash_vm, untrash_vm, without_destroy};

/// Accepts the first point of a source that was restored from a backup.
fn receive_rewound(world: &mut World, number: u64) {
    offer(world, &[WEB], number);
    let mut peer = replica(world).peer.clone().unwrap();
    peer.is_rewound = true;
    let (site, asked_revision) = (SITE, world.state.revision());
    let status = SiteStatus {
        vms: vec![peer],
        ..SiteStatus::default()
    };
    let announced = SiteChange::Status {
        site,
        asked_revision,
        status,
    };
    change(world, announced);
    let (vm, _, snapshot) = world.state.offered_points().remove(0);
    let accepted = SiteChange::Accept {
        vm,
        snapshot,
        contents: Box::new(contents(&[64])),
    };
    change(world, accepted);
}

fn site_command(change: SiteChange) -> Command {
    let change = Box::new(change);
    Command::Site { change }
}

#[test]
fn the_last_point_before_a_restore_of_the_source_never_expires() {
    let mut world = with_standby(&[64]);
    let newest = replica(&world).receiving.applied.unwrap();
    receive_rewound(&mut world, 2);
    settle(&mut world);
    receive(&mut world, 3, &[64]);
    world.pass(4 * 60);
    settle(&mut world);
    settle(&mut world);
    assert_eq!(targets(&world), [3]);
    let pinned = Vec::from_iter(world.state.listed_backups().map(|it| it.id));
    assert_eq!(pinned, [newest]);
    assert!(replica(&world).review.is_some());
}

#[test]
fn without_that_point_the_disks_are_saved_before_they_are_overwritten() {
    let mut world = with_standby(&[64]);
    complete_copies(&mut world);
    let backup = replica(&world).receiving.applied.unwrap();
    let (task, host) = (world.task(), HOST);
    let verify = Box::new(BackupChange::Verify { backup, task, host });
    world.ok(Command::Backup { change: verify });
    start(&mut world);
    report(
        &mut world,
        task,
        JobReport::Failed(fault(FaultCode::ChecksumMismatch)),
    );

    receive_rewound(&mut world, 2);
    assert_eq!(replica(&world).role, ReplicaRole::Saving);
    assert_eq!(targets(&world), [1]);
    settle(&mut world);
    let saved = replica(&world).saved_backup.unwrap();
    assert!(world.state.backup(saved).unwrap().protected);
    assert_eq!(targets(&world), [2]);
}

#[test]
fn the_points_of_a_recovered_vm_outlast_its_time_in_the_trash() {
    let mut world = with_standby(&[64]);
    complete_copies(&mut world);
    fail_over(&mut world);
    let (vm, points) = (replica(&world).vm, replica(&world).receiving.points.clone());
    let generation = world.vm(vm).generation;
    world.ok(observed(vm, generation, hostd_state::VmReport::Running));
    let kill = world.kill(vm);
    world.ok(kill);
    world.ok(observed(vm, generation, died()));
    trash_vm(&mut world, vm);
    world.pass(4 * 60);
    settle(&mut world);
    assert_eq!(world.state.replicas().count(), 0);

    untrash_vm(&mut world, vm);
    assert_eq!(replica(&world).role, ReplicaRole::Recovered);
    assert_eq!(replica(&world).receiving.points, points);
}

#[test]
fn releasing_unpairing_and_a_shorter_lock_need_the_right_to_destroy() {
    let (mut world, site) = (with_standby(&[64]), SITE);
    let lock = |hours: u32| {
        let update = from_value(json!({"lock_hours": hours})).unwrap();
        site_command(SiteChange::Update { site, update })
    };
    assert_needs_destroy(&mut world, lock(2));
    without_destroy(&mut world, lock(4)).unwrap();

    complete_copies(&mut world);
    let selection = ReplicaSelection {
        vms: Vec::new(),
        force: true,
    };
    let release = site_command(SiteChange::Release { site, selection });
    assert_needs_destroy(&mut world, release.clone());
    let vm = replica(&world).vm;
    world.ok(release);
    world.ok(Command::VmRemoved { vm });
    // Any change of a site ends the release, and only a tick expires the points.
    world.ok(lock(4));
    assert_needs_destroy(&mut world, site_command(SiteChange::Delete { site }));
}

#[test]
fn skipping_the_backup_of_an_unconfirmed_standby_needs_the_right_to_destroy() {
    let mut world = with_standby(&[64]);
    complete_copies(&mut world);
    world.state.found(HOST, &Meta::host(world.at)).unwrap();
    let reprotect = |force| {
        let (site, vms) = (SITE, Vec::new());
        let selection = ReplicaSelection { vms, force };
        site_command(SiteChange::Reprotect { site, selection })
    };
    assert_needs_destroy(&mut world, reprotect(true));
    without_destroy(&mut world, reprotect(false)).unwrap();
}

/// Accepts a point of a source with these settings, and returns the points that remain.
fn receive_with(world: &mut World, number: u64, rpo_minutes: u32, keep_points: u32) -> Vec<u64> {
    let mut peer = replica(world).peer.clone().unwrap();
    (peer.rpo_minutes, peer.keep_points) = (rpo_minutes, keep_points);
    peer.point.as_mut().unwrap().snapshot = format!("{number:064x}");
    let announced = SiteChange::Status {
        site: SITE,
        asked_revision: world.state.revision(),
        status: SiteStatus {
            vms: vec![peer],
            ..SiteStatus::default()
        },
    };
    change(world, announced);
    let (vm, _, snapshot) = world.state.offered_points().remove(0);
    let accepted = SiteChange::Accept {
        vm,
        snapshot,
        contents: Box::new(contents(&[64])),
    };
    change(world, accepted);
    settle(world);
    complete_copies(world);
    settle(world);
    kept_points(world)
}

fn kept_points(world: &World) -> Vec<u64> {
    let points = replica(world).receiving.points.iter();
    Vec::from_iter(points.map(|it| number_of(world.state.backup(it.backup).unwrap())))
}

/// Has the points 3, 4 and 5 of a schedule that sends one every eight hours and keeps three. The
/// lock's own three hours have passed for the first two.
fn with_scheduled_points() -> World {
    let mut world = with_standby(&[64]);
    for number in 2..=5 {
        world.pass(8 * 60);
        receive_with(&mut world, number, 10 * 60, 3);
    }
    world.pass(200);
    settle(&mut world);
    assert_eq!(kept_points(&world), [3, 4, 5]);
    world
}

#[test]
fn extra_points_and_new_settings_displace_no_scheduled_point() {
    for (rpo_minutes, keep_points, newest) in [(10 * 60, 3, &[7, 8, 9][..]), (5, 1, &[9][..])] {
        let mut world = with_scheduled_points();
        for number in 6..=9 {
            receive_with(&mut world, number, rpo_minutes, keep_points);
        }
        world.pass(200);
        settle(&mut world);
        assert_eq!(kept_points(&world), [&[3, 4, 5][..], newest].concat());
        // The schedule's sixth point would have arrived by now.
        world.pass(90);
        settle(&mut world);
        assert_eq!(kept_points(&world), [&[4, 5][..], newest].concat());
    }
}

#[test]
fn without_a_lock_a_lower_number_of_points_applies_at_once() {
    let mut world = with_scheduled_points();
    let update = from_value(json!({"lock_hours": 0})).unwrap();
    change(&mut world, SiteChange::Update { site: SITE, update });
    assert_eq!(receive_with(&mut world, 6, 10 * 60, 1), [6]);
}
