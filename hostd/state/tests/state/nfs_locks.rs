//! When lock revocation can be enabled, and when a host's NFS locks may be revoked.

use api::pools::NfsServerKind::{self, Ganesha, Linux, Unknown};
use hostd_state::records::pools::nfs_locks::NfsClient;
use hostd_state::transitions::edits::Edit;
use hostd_state::transitions::pools::nfs_locks::LockChange;
use hostd_state::{Command, Report, VmReport};
use serde_json::{from_value, json};
use uuid::Uuid;

use crate::common::three::{NAS, on_disks, runs};
use crate::common::*;

fn checked(server: NfsServerKind, problem: Option<&str>) -> Command {
    let problem = problem.map(str::to_owned);
    LockChange::Checked { server, problem }.command(NAS)
}

fn set(enabled: bool, confirm: bool) -> Command {
    let spec = json!({"enabled": enabled, "confirm_unknown_server": confirm});
    LockChange::Set(from_value(spec).unwrap()).command(NAS)
}

fn begin(id: u128) -> Command {
    let (host, id) = (HOST, Uuid::from_u128(id));
    LockChange::Begin { host, id }.command(NAS)
}

fn end(id: u128, done: bool) -> Command {
    let (host, id) = (HOST, Uuid::from_u128(id));
    LockChange::End { host, id, done }.command(NAS)
}

fn is_enabled(world: &World) -> bool {
    let pool = world.state.pool_view(world.state.pool(NAS).unwrap());
    pool.lock_revocation.unwrap().enabled
}

/// `web` runs on the first host, in a pool with lock revocation.
fn world() -> World {
    let mut world = three::world();
    world.ok(raise());
    world.ok(checked(Linux, None));
    assert!(!is_enabled(&world));
    world.ok(set(true, false));
    let client = NfsClient {
        server: "192.0.2.1:2049".parse().unwrap(),
        owner: "alpha".to_owned(),
        minor_version: 2,
    };
    world.ok(LockChange::Mounted { host: HOST, client }.command(NAS));
    runs(&mut world, WEB, on_disks("web", &["root"]));
    world
}

fn lose_host(world: &mut World) {
    let host = HOST;
    world.ok(Command::HostSilent { host });
    world.refused(begin(1));
    world.ok(Command::HostLost { host, term: 0 });
    assert_ne!(world.vm(WEB).host, HOST);
}

#[test]
fn the_setting_needs_a_passed_check_and_a_safe_or_confirmed_server() {
    let mut world = three::world();
    world.ok(raise());
    world.ok(set(false, false));
    assert!(world.refused(set(true, true)).contains("not verified"));
    world.ok(checked(Linux, Some("it kept the lock")));
    assert!(world.refused(set(true, true)).contains("it kept the lock"));
    world.ok(checked(Ganesha, None));
    assert!(world.refused(set(true, true)).contains("NFS-Ganesha"));
    world.ok(checked(Unknown, None));
    assert!(world.refused(set(true, false)).contains("unknown kind"));
    world.ok(set(true, true));
    world.ok(checked(Unknown, None));
    assert!(is_enabled(&world));
}

#[test]
fn a_failed_check_or_another_server_turns_the_setting_off() {
    let update = from_value(json!({"kind": {"nfs": {"server": "other", "export": "/srv"}}}));
    let change = Box::new(Edit::Pool {
        id: NAS,
        update: update.unwrap(),
    });
    for command in [
        checked(Linux, Some("no")),
        checked(Unknown, None),
        Command::Edit { change },
    ] {
        let mut world = world();
        // The address changes only while no VM uses the pool.
        let kill = world.kill(WEB);
        world.ok(kill);
        world.ok(observed(WEB, 1, VmReport::Ended(api::vms::VmExit::Stopped)));
        world.ok(command);
        let start = world.start(WEB);
        world.ok(start);
        world.ok(observed(WEB, 2, VmReport::Running));
        assert!(!is_enabled(&world));
        world.refused(set(true, false));
        lose_host(&mut world);
        world.refused(begin(1));
    }
}

#[test]
fn attempts_follow_each_other_until_one_is_done() {
    let mut world = world();
    lose_host(&mut world);
    world.ok(begin(1));
    world.refused(begin(2));
    world.ok(end(1, false));
    world.ok(begin(2));
    world.ok(end(1, true));
    assert!(world.state.awaits_lock_revocation(world.vm(WEB), HOST));
    world.ok(end(2, true));
    world.refused(begin(3));
}

#[test]
fn a_returned_host_gets_no_vm_until_the_attempt_ends_and_is_not_revoked_again() {
    let mut world = world();
    lose_host(&mut world);
    world.ok(begin(1));
    world.ok(Command::HostHeard { host: HOST });
    let fits = |it: &World| {
        it.state
            .can_run_on(it.vm(WEB), it.state.host(HOST).unwrap())
            .is_ok()
    };
    assert!(!fits(&world));
    world.ok(end(1, false));
    assert!(fits(&world));
    world.refused(begin(2));
}

#[test]
fn nothing_is_revoked_once_the_vm_runs() {
    let mut world = world();
    lose_host(&mut world);
    world.ok(observed(WEB, world.vm(WEB).generation, VmReport::Running));
    world.refused(begin(1));
}

#[test]
fn a_vm_that_stays_on_the_host_keeps_its_nfs_locks() {
    for (disks, is_revoked) in [(&["data"][..], true), (&["data", "log"], false)] {
        let mut world = world();
        let (volume, report) = (api::ids::VolumeId(Uuid::from_u128(70)), Report::Ready);
        let mut create = world.volume_create(volume, "log", 64);
        if let Command::VolumeCreate { spec, .. } = &mut create {
            spec.pool = Some(by_name("nas"));
        }
        world.ok(create);
        world.ok(Command::VolumeObserved { volume, report });
        runs(&mut world, DB, on_disks("db", disks));
        lose_host(&mut world);
        assert_eq!(world.apply(begin(1)).is_ok(), is_revoked, "{disks:?}");
    }
}
