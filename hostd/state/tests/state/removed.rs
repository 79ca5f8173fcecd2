//! A host is removed that does not answer: what had something elsewhere goes on elsewhere, and never twice.

use api::failover::OnHostLoss;
use api::ids::{VmId, VolumeId};
use api::vms::{VmCreate, VmPhase};
use api::volumes::VolumePhase;
use expect_test::expect;
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::transitions::joining;
use hostd_state::{Command, Report, VmReport, Want};
use uuid::Uuid;

use crate::common::three::*;
use crate::common::*;

/// What is given up with the first host, which does not answer any more.
fn removed(world: &mut World) -> Vec<String> {
    world.ok(Command::HostSilent { host: HOST });
    let lost = joining::lost_with(&world.state, HOST);
    world.ok(Command::HostRemove {
        host: HOST,
        force: true,
    });
    assert!(world.state.host(HOST).is_none());
    lost
}

fn lease_over() -> Command {
    Command::HostLost {
        host: HOST,
        term: 0,
    }
}

#[test]
fn a_vm_on_shared_storage_starts_elsewhere_once_its_lease_on_the_removed_host_is_over() {
    let mut world = world();
    runs(&mut world, WEB, on_disks("web", &["root"]));
    assert!(world.vm(WEB).leased);
    let lost = removed(&mut world);
    assert_eq!(
        lost,
        [
            "volume `data`",
            "image `kernel`",
            "image `initrd`",
            "image `debian`"
        ]
    );

    let vm = world.vm(WEB).clone();
    assert_eq!((vm.phase, vm.generation), (VmPhase::Starting, 2));
    assert_eq!(vm.want(), Want::Nothing, "it may still run on alpha");
    expect!["host `alpha` was removed and may run the VM until its lease expires"]
        .assert_eq(&vm.condition.unwrap().cause);
    assert_eq!(world.state.volume(ROOT).unwrap().host, vm.host);
    assert!(world.state.hosts_with_leases().contains(&HOST));
    // Neither a report nor a reboot of its new host nor a user starts it before.
    world.ok(observed(WEB, 2, VmReport::Running));
    world.ok(Command::HostBooted {
        host: vm.host,
        boot_id: "next".into(),
    });
    let kill = world.kill(WEB);
    world.ok(kill);
    let generation = world.vm(WEB).generation;
    let ended = VmReport::Ended(api::vms::VmExit::Stopped);
    world.ok(observed(WEB, generation, ended));
    let start = world.start(WEB);
    world.ok(start);
    assert_eq!(world.vm(WEB).want(), Want::Nothing);

    world.ok(lease_over());
    let vm = world.vm(WEB);
    let generation = vm.generation;
    assert_eq!(vm.want(), Want::Up { generation });
    assert_eq!((vm.left_on, &vm.condition), (None, &None));
    assert!(!world.state.hosts_with_leases().contains(&HOST));
    assert!(world.apply(lease_over()).is_err(), "nobody waits for it");
}

#[test]
fn who_finds_no_place_when_its_host_is_removed_is_kept_and_started_when_there_is_one() {
    let mut world = world();
    let mut large = on_disks("web", &["root"]);
    large.memory = api::units::Mib(1200);
    runs(&mut world, WEB, large);
    for (number, host) in [(1, "beta"), (2, "gamma")] {
        let spec = VmCreate {
            host: Some(by_name(host)),
            memory: api::units::Mib(600),
            ..on_disks(host, &[])
        };
        runs(&mut world, VmId(Uuid::from_u128(70 + number)), spec);
    }
    removed(&mut world);
    for _ in 0..2 {
        let vm = world.vm(WEB);
        assert_eq!(vm.phase, VmPhase::Failed);
        assert!(vm.is_stranded() && world.state.host(vm.host).is_some());
        world.ok(lease_over());
    }
    let other = VmId(Uuid::from_u128(72));
    let kill = world.kill(other);
    world.ok(kill);
    world.ok(observed(
        other,
        1,
        VmReport::Ended(api::vms::VmExit::Stopped),
    ));
    world.ok(lease_over());
    let vm = world.vm(WEB);
    assert_eq!((vm.host, vm.want()), (GAMMA, Want::Up { generation: 2 }));
}

#[test]
fn a_vm_without_a_lease_is_kept_and_only_a_user_starts_it() {
    let mut world = world();
    let stays = VmCreate {
        on_host_loss: OnHostLoss::Stay,
        autostart: true,
        ..on_disks("web", &["root"])
    };
    runs(&mut world, WEB, stays);
    removed(&mut world);
    let vm = world.vm(WEB).clone();
    assert_eq!(vm.phase, VmPhase::Failed);
    expect!["host `alpha` was removed and may still be running the VM if it is only isolated"]
        .assert_eq(&vm.condition.unwrap().cause);
    world.ok(Command::HostBooted {
        host: vm.host,
        boot_id: "next".into(),
    });
    assert_eq!(world.vm(WEB).phase, VmPhase::Failed);
    let start = world.start(WEB);
    world.ok(start);
    assert_eq!(world.vm(WEB).want(), Want::Up { generation: 2 });
}

#[test]
fn vms_that_are_down_are_on_another_host_as_they_were() {
    let mut world = world();
    world.ok(create(WEB, on_disks("web", &["root"])));
    let before = world.vm(WEB).clone();
    removed(&mut world);
    let after = world.vm(WEB).clone();
    assert_ne!(after.host, HOST);
    let moved = hostd_state::VmRecord {
        host: after.host,
        revision: after.revision,
        // Of the two that are left neither could start it without the other.
        leased: false,
        ..before
    };
    assert_eq!(after, moved);
    let start = world.start(WEB);
    world.ok(start);
}

#[test]
fn of_a_vm_with_a_disk_on_the_removed_host_all_else_is_kept_with_its_snapshots() {
    let mut world = world();
    world.ok(create(WEB, on_disks("web", &["root", "data"])));
    let task = world.task();
    let snapshot = |task, act| Command::VmSnapshot {
        vm: WEB,
        task,
        act,
        name: name("before"),
        memory: false,
        skip_freeze: false,
    };
    let done = |task| Command::VmSnapshotObserved {
        vm: WEB,
        task,
        report: Report::Ready,
        held: false,
    };
    world.ok(snapshot(task, SnapshotAct::Take));
    world.ok(done(task));
    let lost = removed(&mut world);
    assert_eq!(lost[0], "volume `data`");
    let volume = |world: &World, id| world.state.volume(id).unwrap().clone();
    let (root, data) = (volume(&world, ROOT), volume(&world, DATA));
    assert_eq!(
        (root.phase, root.files.is_one()),
        (VolumePhase::Ready, false)
    );
    assert_eq!(data.phase, VolumePhase::Failed);
    assert_eq!(world.vm(WEB).snapshots.taken.len(), 1);
    let start = world.start(WEB);
    expect!["not_ready: volume `data` is failed | detach or replace the disk"]
        .assert_eq(&world.refused(start.clone()));

    // As its condition says.
    let task = world.task();
    world.ok(snapshot(task, SnapshotAct::Delete));
    world.ok(done(task));
    let disks = Some(vec![disk("root")]);
    world.ok(update(
        WEB,
        api::vms::VmUpdate {
            disks,
            ..Default::default()
        },
    ));
    let task = world.task();
    world.ok(Command::VolumeDelete { volume: DATA, task });
    world.ok(start);
}

#[test]
fn what_a_removal_deletes_is_named_in_the_refusal_and_in_the_timeline() {
    let mut world = crate::replicated::serving_three();
    let host = world.state.host_ref(&by_name("h0")).unwrap().id;
    let (volume, report) = (VolumeId(Uuid::from_u128(70)), Report::Ready);
    let mut creation = world.volume_create(volume, "local", 64);
    if let Command::VolumeCreate { spec, .. } = &mut creation {
        spec.host = Some(by_name("h0"));
    }
    world.ok(creation);
    world.ok(Command::VolumeObserved { volume, report });
    let spec = VmCreate {
        host: Some(by_name("h0")),
        ..on_disks("db", &["local"])
    };
    world.ok(create(DB, spec));
    world.ok(Command::HostSilent { host });
    expect!["in_use: removing host `h0` would lose vm `db`, volume `local` | wait until the host is online, or accept that with `force`; VMs on shared pools then move to other hosts"].assert_eq(&world.refused(Command::HostRemove { host, force: false }));
    world.ok(Command::HostRemove { host, force: true });
    expect![[r#"
        db: VM deleted: host `h0` was removed
        local: Volume deleted: host `h0` was removed
    "#]]
    .assert_eq(&deletions(&world));
}

#[test]
fn a_stopped_vm_starts_elsewhere_if_its_host_is_away() {
    let (host, on) = (HOST, true);
    for event in [
        Command::HostSilent { host },
        Command::HostMaintenance { host, on },
    ] {
        let mut world = world();
        world.ok(raise());
        world.ok(create(WEB, on_disks("web", &["root"])));
        world.ok(event);
        let mut full = World {
            state: world.state.clone(),
            ..World::default()
        };
        for host in [BETA, GAMMA] {
            full.ok(Command::HostSilent { host });
        }
        let start = world.start(WEB);
        full.refused(start.clone());

        let can = world.state.vm_view(world.vm(WEB)).can;
        assert_eq!(
            can.iter().find(|it| it.action == "start").unwrap().why_not,
            None
        );
        world.ok(start);
        assert_eq!(world.vm(WEB).phase, VmPhase::Starting);
        assert_ne!(world.vm(WEB).host, HOST);
    }
}

#[test]
fn a_vm_that_may_still_run_on_a_removed_host_is_not_marked_as_stopped() {
    let mut world = world();
    world.ok(raise());
    let spec = VmCreate {
        on_host_loss: OnHostLoss::Stay,
        ..on_disks("web", &["root"])
    };
    runs(&mut world, WEB, spec);
    removed(&mut world);
    let stop = world.stop(WEB);
    assert!(world.refused(stop).contains("may still be running"));
}
