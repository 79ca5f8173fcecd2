//! Metadata ownership, and the fence that precedes taking anything from a host.

use api::FaultCode;
use api::failover::OnHostLoss;
use api::units::Millis;
use api::vms::{VmCreate, VmExit, VmPhase};
use hostd_state::apply::invariants;
use hostd_state::{Meta, VmReport, Want};

use super::*;

/// `web` runs on `alpha`, which owns the metadata.
fn running(reservations: bool, on_host_loss: OnHostLoss) -> World {
    let mut world = serving(reservations);
    add_volume(&mut world, DISK, "disk");
    let spec = VmCreate {
        on_host_loss,
        ..on_disks("web", &["disk"])
    };
    runs(&mut world, WEB, spec);
    request(&mut world, HOST);
    world
}

fn request(world: &mut World, host: HostId) {
    change(world, DatastoreChange::Request { host });
}

fn lose(world: &mut World, host: HostId) {
    if world.state.host(host).is_some() {
        world.ok(Command::HostSilent { host });
    }
    world.ok(Command::HostLost { host, term: 0 });
}

fn remove(world: &mut World, host: HostId) {
    world.ok(Command::HostSilent { host });
    world.ok(Command::HostRemove { host, force: true });
}

fn key(world: &World) -> u64 {
    store(world).members[&HOST]
}

fn starts(world: &World) -> bool {
    matches!(world.vm(WEB).want(), Want::Up { .. })
}

#[test]
fn ownership_moves_in_order_and_only_by_a_release_of_the_current_tenure() {
    let mut world = serving(true);
    for host in [GAMMA, BETA, HOST, BETA] {
        request(&mut world, host);
    }
    let tenure = store(&world).tenure;
    for (tenure, owner) in [(tenure - 1, GAMMA), (tenure, BETA), (tenure, BETA)] {
        change(&mut world, DatastoreChange::Release { tenure });
        assert_eq!(store(&world).owner, Some(owner));
    }
    assert_eq!(store(&world).waiting, [HOST]);
}

#[test]
fn a_lost_host_keeps_its_vm_and_the_metadata_until_it_is_fenced() {
    let mut world = running(true, OnHostLoss::Restart);
    let key = key(&world);
    request(&mut world, BETA);
    lose(&mut world, HOST);
    assert!(world.vm(WEB).host != HOST && !starts(&world));
    let condition = world.state.vm_view(world.vm(WEB)).condition.unwrap();
    assert_eq!(condition.code, FaultCode::WaitsForFence);
    assert_eq!(store(&world).owner, Some(HOST));
    assert!(store(&world).may_write(SAN, key));

    change(&mut world, DatastoreChange::Fenced { key });
    assert!(starts(&world) && !store(&world).may_write(SAN, key));
    assert_eq!(store(&world).owner, Some(BETA));
    world.ok(Command::HostHeard { host: HOST });
    request(&mut world, HOST);
    assert!(store(&world).waiting.is_empty() && store(&world).to_leave(HOST).is_some());
    change(&mut world, DatastoreChange::Left { key });
    assert!(store(&world).members[&HOST] != key && store(&world).revocations.is_empty());
}

#[test]
fn a_host_that_returns_before_the_fence_gets_a_key_that_the_fence_does_not_hit() {
    let mut world = running(true, OnHostLoss::Restart);
    let old = key(&world);
    lose(&mut world, HOST);
    world.ok(Command::HostHeard { host: HOST });
    change(&mut world, DatastoreChange::Left { key: old });
    let new = key(&world);
    assert!(new != old && !starts(&world));
    change(&mut world, DatastoreChange::Fenced { key: old });
    assert!(key(&world) == new && starts(&world));
}

#[test]
fn a_reboot_ends_the_ownership_and_delays_no_vm() {
    let mut world = running(true, OnHostLoss::Restart);
    let old = key(&world);
    request(&mut world, BETA);
    let (host, boot_id) = (HOST, "boot-2".to_owned());
    world.ok(Command::HostBooted { host, boot_id });
    assert_eq!(store(&world).owner, Some(BETA));
    assert!(key(&world) != old && !store(&world).may_write(SAN, old));
    assert_eq!(world.vm(WEB).want(), Want::Up { generation: 2 });
}

#[test]
fn a_removed_host_is_fenced_only_after_its_lease_also_when_two_hosts_remain() {
    let mut world = running(true, OnHostLoss::Stay);
    let key = key(&world);
    remove(&mut world, HOST);
    let start = world.start(WEB);
    world.ok(start);
    change(&mut world, DatastoreChange::Fenced { key });
    assert!(!starts(&world), "it could still register again");
    assert!(world.state.hosts_with_leases().contains(&HOST));
    lose(&mut world, HOST);
    assert!(!starts(&world));
    change(&mut world, DatastoreChange::Fenced { key });
    assert!(starts(&world) && store(&world).revocations.is_empty());
    assert_eq!(store(&world).owner, None);
}

#[test]
fn a_host_that_loses_only_the_pool_is_fenced_once_it_has_let_go() {
    let mut world = running(true, OnHostLoss::Restart);
    let key = key(&world);
    observe(&mut world, HOST, Report::Failed(fault(FaultCode::PoolAway)));
    let (pool, host) = (SAN, HOST);
    world.ok(Command::PoolLost { pool, host });
    assert!(!store(&world).revocations[0].can_be_fenced);
    world.ok(Command::VmLetGo { vm: WEB, host });
    assert!(!starts(&world));
    change(&mut world, DatastoreChange::Fenced { key });
    assert!(starts(&world));
}

#[test]
fn a_host_whose_vm_has_no_lease_is_fenced_only_if_it_blocks_the_metadata() {
    let mut world = running(true, OnHostLoss::Stay);
    let key = key(&world);
    lose(&mut world, HOST);
    assert!(store(&world).revocations.is_empty() && world.state.hosts_with_leases().is_empty());
    request(&mut world, BETA);
    assert!(world.state.hosts_with_leases().contains(&HOST));
    lose(&mut world, HOST);
    change(&mut world, DatastoreChange::Fenced { key });
    assert_eq!(store(&world).owner, Some(BETA));

    world.ok(Command::HostHeard { host: HOST });
    world.ok(observed(WEB, 1, VmReport::LocksLost));
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Stopped)));
    let vm = world.vm(WEB);
    assert_eq!((vm.host, vm.phase), (HOST, VmPhase::Starting));
    assert!(format!("{:?}", vm.last_exit).contains("fenced"));
}

#[test]
fn an_unfinished_volume_stays_with_its_silent_host_until_that_is_revoked() {
    let mut world = serving(true);
    begin_volume(&mut world, DISK, "disk");
    world.ok(Command::HostSilent { host: HOST });
    assert_eq!(world.state.volume(DISK).unwrap().host, HOST);
    assert!(world.state.hosts_with_leases().contains(&HOST));
    lose(&mut world, HOST);
    assert_eq!(world.state.volume(DISK).unwrap().host, BETA);
    assert!(store(&world).revocations[0].volumes.contains(&DISK));
}

#[test]
fn a_silent_host_that_may_have_a_stopped_vms_state_mounted_is_fenced() {
    let mut world = running(true, OnHostLoss::Restart);
    let key = key(&world);
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::GuestPowerOff)));
    assert!(world.state.hosts_with_leases().is_empty());
    world.ok(Command::HostSilent { host: HOST });
    assert!(world.state.hosts_with_leases().contains(&HOST));
    lose(&mut world, HOST);
    assert!(world.vm(WEB).awaits_fence);
    change(&mut world, DatastoreChange::Fenced { key });
    assert!(!world.vm(WEB).awaits_fence && !store(&world).may_write(SAN, key));
    assert!(world.state.hosts_with_leases().is_empty());
}

#[test]
fn without_reservations_nothing_is_taken_from_a_host_until_it_is_removed() {
    let mut world = running(false, OnHostLoss::Restart);
    let reason = world.state.unprotected(world.vm(WEB)).unwrap();
    assert!(reason.contains("persistent reservations"), "{reason}");
    let loss = world.state.host_loss(HOST, true, Millis(0)).unwrap();
    assert_eq!(loss.vms[0].why, Some(reason));
    request(&mut world, BETA);
    lose(&mut world, HOST);
    assert_eq!(
        (world.vm(WEB).host, store(&world).owner),
        (HOST, Some(HOST))
    );
    remove(&mut world, HOST);
    assert_eq!(store(&world).owner, Some(HOST));
    lose(&mut world, HOST);
    assert_eq!(store(&world).owner, Some(BETA));
    assert!(world.vm(WEB).may_run_elsewhere() && !starts(&world));
}

#[test]
fn a_recovered_cluster_reclaims_the_datastore_under_a_new_identity() {
    for hosts in [2, 3] {
        let mut world = running(true, OnHostLoss::Restart);
        if hosts == 2 {
            remove(&mut world, GAMMA);
        }
        let before = store(&world).clone();
        let meta = Meta::host(Millis(5_000_000));
        world.state.found(HOST, &meta).unwrap();
        assert_eq!(invariants::violations(&world.state), Vec::<String>::new());
        let after = store(&world);
        assert!(after.epoch != before.epoch && after.owner.is_none());
        assert_eq!(after.stage, Stage::Reclaiming);
        // Two other hosts may have fenced the founder. One cannot have.
        assert_eq!(after.to_leave(HOST).is_some(), hosts == 3);
        let old = before.members[&HOST];
        change(&mut world, DatastoreChange::Left { key: old });
        let (key, volumes) = (key(&world), Vec::new());
        assert_eq!(key == old, hosts == 2);
        change(&mut world, DatastoreChange::SetUp { key, volumes });
        assert_eq!(store(&world).stage, Stage::Serving);
    }
}

/// `web` runs from the NFS pool. Only its snapshot `a` includes a volume in the datastore.
fn retaining() -> World {
    let mut world = serving(true);
    add_volume(&mut world, DISK, "disk");
    let spec = VmCreate {
        on_host_loss: OnHostLoss::Restart,
        ..on_disks("web", &["root", "disk"])
    };
    world.ok(create(WEB, spec));
    world.done(SnapshotAct::Take, "a");
    let detach = from_value(json!({"disks": [disk("root")]})).unwrap();
    world.ok(update(WEB, detach));
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    world
}

#[test]
fn a_datastore_with_a_retained_volume_cannot_be_detached() {
    let mut world = retaining();
    let task = world.task();
    let refusal = world.refused(DatastoreChange::Detach { task }.command(SAN));
    assert!(refusal.contains("VM `web` uses pool `san`"), "{refusal}");
}

#[test]
fn the_merge_of_a_retained_volume_waits_for_the_fence_of_its_former_host() {
    let mut world = retaining();
    let delete = world.snapshot(SnapshotAct::Delete, "a");
    world.ok(delete);
    lose(&mut world, HOST);
    assert_ne!(world.vm(WEB).host, HOST);
    assert!(store(&world).revocations[0].volumes.contains(&DISK));
}

#[test]
fn a_revert_or_deletion_needs_the_pool_of_a_retained_volume() {
    let mut world = retaining();
    observe(
        &mut world,
        HOST,
        Report::Failed(fault(FaultCode::PoolUnreachable)),
    );
    let change = Box::new(Edit::SnapshotRevert {
        vm: WEB,
        task: world.task(),
        name: name("a"),
        spec: Default::default(),
    });
    let delete = world.snapshot(SnapshotAct::Delete, "a");
    for command in [Command::Edit { change }, delete] {
        let refusal = world.refused(command);
        assert!(refusal.contains("cannot reach pool `san`"), "{refusal}");
    }
}

#[test]
fn a_migration_needs_the_pool_of_a_retained_volume() {
    let mut world = retaining();
    observe(
        &mut world,
        BETA,
        Report::Failed(fault(FaultCode::PoolUnreachable)),
    );
    let (vm, task) = (WEB, world.task());
    let spec = from_value(json!({"to": "beta"})).unwrap();
    let refusal = world.refused(Command::VmMigrate { vm, task, spec });
    assert!(refusal.contains("cannot reach pool `san`"), "{refusal}");
}
