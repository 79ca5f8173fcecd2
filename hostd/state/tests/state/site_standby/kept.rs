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
