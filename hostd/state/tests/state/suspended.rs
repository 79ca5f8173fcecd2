//! VMs whose state goes to disk and that go on from there.

use crate::common::*;
use api::FaultCode;
use api::ids::*;
use api::tasks::TaskPhase;
use api::units::Mib;
use api::vms::*;
use expect_test::expect;
use hostd_state::{Command, VmReport, Want};

fn succeeded(world: &World, task: TaskId) -> bool {
    world.state.task(task).unwrap().phase == TaskPhase::Succeeded
}

fn failed(world: &World, task: TaskId) -> bool {
    matches!(
        world.state.task(task).unwrap().phase,
        TaskPhase::Failed { .. }
    )
}

/// `web`, which has a disk, suspended as generation 1.
fn suspended() -> World {
    let mut world = World::furnished();
    world.volume(ROOT, "root");
    let spec = VmCreate {
        disks: vec![disk("root")],
        ..vm_spec("web", 256)
    };
    world.ok(create(WEB, spec));
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    let suspend = world.suspend(WEB);
    let task = world.ok(suspend).outcome.task.unwrap();
    assert_eq!(world.vm(WEB).want(), Want::OnDisk { generation: 1 });
    assert_eq!(world.vm(WEB).state_on_disk(), Some(1));
    world.ok(observed(WEB, 1, VmReport::Paused));
    assert_eq!(world.vm(WEB).phase, VmPhase::Suspending);
    world.ok(observed(WEB, 1, VmReport::Ended(VmExit::Suspended)));
    assert!(succeeded(&world, task));
    world
}

#[test]
fn a_suspended_vm_goes_on_as_the_next_generation_and_its_state_is_used_up() {
    let mut world = suspended();
    let vm = world.vm(WEB);
    assert_eq!((vm.phase, vm.want()), (VmPhase::Suspended, Want::Nothing));
    assert!(!vm.is_up(), "its memory is free for others");
    let start = world.start(WEB);
    let task = world.ok(start).outcome.task.unwrap();
    let vm = world.vm(WEB);
    assert_eq!((vm.generation, vm.on_disk), (2, Some(1)));
    world.ok(observed(WEB, 2, VmReport::Running));
    assert!(succeeded(&world, task));
    assert_eq!(world.vm(WEB).state_on_disk(), None);
}

#[test]
fn what_a_suspended_vm_is_made_of_does_not_change() {
    let mut world = suspended();
    let memory = VmUpdate {
        memory: Some(Mib(64)),
        ..VmUpdate::default()
    };
    let refused = world.refused(update(WEB, memory));
    expect!["wrong_phase: VM `web` is suspended | resume the VM first, or power it off to discard its saved state"]
        .assert_eq(&refused);
    let grow = world.task();
    for command in [
        world.stop(WEB),
        world.reboot(WEB),
        world.suspend(WEB),
        world.vm_delete(WEB),
        Command::VolumeGrow {
            volume: ROOT,
            task: grow,
            update: api::volumes::VolumeUpdate {
                size: Mib(1 << 20),
                revision: None,
                name: None,
                accept_incomplete: false,
            },
        },
    ] {
        let refused = world.refused(command);
        assert!(refused.contains("VM `web` is suspended"), "{refused}");
    }
}

#[test]
fn a_kill_drops_the_state_and_says_which_one_is_over() {
    let mut world = suspended();
    let kill = world.kill(WEB);
    let task = world.ok(kill).outcome.task.unwrap();
    assert!(succeeded(&world, task));
    let vm = world.vm(WEB);
    assert_eq!((vm.phase, vm.on_disk), (VmPhase::Stopped, None));
    assert!(vm.generation > 1, "the state of generation 1 may go");
}

#[test]
fn a_state_that_was_not_written_leaves_the_vm_running() {
    let mut world = World::with_web_running();
    let suspend = world.suspend(WEB);
    let task = world.ok(suspend).outcome.task.unwrap();
    let report = VmReport::NotSuspended(fault(FaultCode::NotSuspended));
    world.ok(observed(WEB, 1, report));
    assert!(failed(&world, task));
    assert_eq!(world.vm(WEB).want(), Want::Up { generation: 1 });
}

#[test]
fn a_vm_that_does_not_go_on_keeps_its_state() {
    for report in [
        VmReport::LaunchFailed(fault(FaultCode::NoKvm)),
        VmReport::Ended(VmExit::VmmError {
            message: "the host lacks a feature".into(),
        }),
    ] {
        let mut world = suspended();
        let start = world.start(WEB);
        let task = world.ok(start).outcome.task.unwrap();
        world.ok(observed(WEB, 2, report));
        assert!(failed(&world, task));
        let vm = world.vm(WEB);
        assert_eq!((vm.phase, vm.on_disk), (VmPhase::Suspended, Some(1)));
        assert_eq!(vm.condition.as_ref().unwrap().code, FaultCode::NotResumed);
        let again = world.start(WEB);
        world.ok(again);
        assert_eq!(world.vm(WEB).on_disk, Some(1));
    }
}

#[test]
fn a_guest_that_ends_at_once_after_it_went_on_has_used_its_state() {
    let mut world = suspended();
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 2, VmReport::Ended(VmExit::GuestReset)));
    let vm = world.vm(WEB);
    assert_eq!((vm.phase, vm.on_disk), (VmPhase::Starting, None));
}

fn booted(boot_id: &str) -> Command {
    Command::HostBooted {
        host: HOST,
        boot_id: boot_id.to_owned(),
    }
}

#[test]
fn a_host_that_goes_down_loses_what_was_not_on_disk_and_nothing_else() {
    // While it is written: as by a power cut.
    let mut world = World::with_web_running();
    world.ok(booted("one"));
    let generation = world.vm(WEB).generation;
    world.ok(observed(WEB, generation, VmReport::Running));
    let suspend = world.suspend(WEB);
    let task = world.ok(suspend).outcome.task.unwrap();
    world.ok(booted("two"));
    assert!(failed(&world, task));
    let vm = world.vm(WEB);
    assert_eq!((vm.phase, vm.on_disk), (VmPhase::Starting, None));
    // Once it is there: it stays suspended.
    let mut world = suspended();
    world.ok(booted("one"));
    world.ok(booted("two"));
    assert_eq!(world.vm(WEB).phase, VmPhase::Suspended);
    // While it goes on: whether it had is for the file to say.
    let start = world.start(WEB);
    world.ok(start);
    world.ok(booted("three"));
    let vm = world.vm(WEB);
    assert_eq!((vm.phase, vm.on_disk), (VmPhase::Starting, Some(1)));
}
