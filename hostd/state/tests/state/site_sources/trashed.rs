//! A replicated VM in the trash.

use api::recovery_plans::{RecoveryKind, RecoveryStart};
use serde_json::{from_value, json};

use super::*;
use crate::destroy::{assert_needs_destroy, trash_vm, untrash_vm, without_destroy};

fn status(world: &mut World, status: SiteStatus) {
    let (site, asked_revision) = (SITE, world.state.revision());
    world.ok(command(SiteChange::Status {
        site,
        asked_revision,
        status,
    }));
}

fn set_rules(rules: serde_json::Value) -> Command {
    let (site, update) = (SITE, from_value(json!({"rules": rules})).unwrap());
    command(SiteChange::Update { site, update })
}

/// `web` runs at the other site, whose status is returned, and is in the trash here.
fn failed_over_and_trashed() -> (World, SiteStatus) {
    let mut world = protected();
    let mut peer = world.state.site_status(SITE);
    take_over(&mut peer.vms[0]);
    status(&mut world, peer.clone());
    guest_stops(&mut world);
    trash_vm(&mut world, WEB);
    (world, peer)
}

#[test]
fn both_sites_see_a_deletion_and_the_restore_resumes_replication() {
    let mut world = protected();
    guest_stops(&mut world);
    trash_vm(&mut world, WEB);
    tick(&mut world, 20);
    assert!(world.state.site_status(SITE).vms.is_empty());
    assert_eq!(world.state.backup_jobs().count(), 0);
    let rules = json!(world.state.site(SITE).unwrap().rules);
    world.ok(set_rules(rules));

    untrash_vm(&mut world, WEB);
    assert!(
        world.vm(WEB).awaits_site,
        "the other site may have taken over"
    );
    answer(&mut world, |_| ());
    assert!(!world.vm(WEB).awaits_site);
    end_job(&mut world, None);
    let own = world.state.site_status(SITE).vms.remove(0);
    assert!(own.key == WEB && own.point.is_some() && !own.is_rewound);
}

#[test]
fn a_failed_over_vm_returns_from_the_trash_as_such() {
    let (mut world, peer) = failed_over_and_trashed();
    status(&mut world, peer);
    let failback = command(SiteChange::Run {
        plan: world.state.recovery_plans().next().unwrap().id,
        kind: RecoveryKind::Failback,
        request: RecoveryStart::default(),
    });
    assert!(world.refused(failback).contains("lqx trash restore"));
    untrash_vm(&mut world, WEB);
    let start = world.start(WEB);
    assert!(world.refused(start).contains("was failed over"));
}

#[test]
fn the_other_sites_copy_gets_a_new_standby_instead_of_the_trashed_vm() {
    let (mut world, mut peer) = failed_over_and_trashed();
    peer.vms[0].role = ReplicaRole::Source;
    status(&mut world, peer);
    let standby = world.state.replicas().next().unwrap();
    assert_eq!((standby.key, standby.role), (WEB, ReplicaRole::Standby));
    assert_ne!(standby.vm, WEB);
    untrash_vm(&mut world, WEB);
    assert!(world.state.replica(WEB).is_none() && !world.vm(WEB).awaits_site);
}

#[test]
fn only_keeping_fewer_points_needs_the_right_to_destroy() {
    let mut world = protected();
    let keep = |count: u32| set_rules(json!([{"vms": ["web"], "keep_points": count}]));
    without_destroy(&mut world, keep(48)).unwrap();
    assert_needs_destroy(&mut world, keep(47));
    without_destroy(&mut world, set_rules(json!([]))).unwrap();
}
