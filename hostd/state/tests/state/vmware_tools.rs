//! The hosts of a VM with VMware Tools, and its guestinfo.

use api::ids::HostId;
use api::vms::VmExit;
use hostd_state::transitions::edits::Edit;
use hostd_state::{Command, VmReport};
use serde_json::{Value, json};

use crate::common::three::{self, BETA, GAMMA};
use crate::common::*;

const REASON: &str = "kvm.enable_vmware_backdoor";

pub(crate) fn support(world: &mut World, host: HostId, is_supported: bool) {
    let mut cpu = crate::cpu::nesting(1);
    cpu.vmware_tools = is_supported;
    world.ok(Command::HostCpu { host, cpu });
}

/// `web` has the setting, and is stopped on the first host.
fn world(supporting: &[HostId]) -> World {
    let mut world = three::world();
    world.ok(raise());
    for host in [HOST, BETA, GAMMA] {
        support(&mut world, host, supporting.contains(&host));
    }
    world.ok(create(WEB, three::on_disks("web", &["root"])));
    world.ok(patch(WEB, json!({"vmware_tools": true})));
    world
}

fn report(world: &mut World, report: VmReport) {
    world.ok(observed(WEB, world.vm(WEB).generation, report));
}

fn run(world: &mut World) {
    let start = world.start(WEB);
    world.ok(start);
    report(world, VmReport::Running);
}

fn fail_over(world: &mut World) {
    let host = world.vm(WEB).host;
    world.ok(Command::HostSilent { host });
    world.ok(Command::HostLost { host, term: 0 });
    report(world, VmReport::Running);
}

fn condition(world: &World) -> Option<String> {
    world
        .state
        .vm_view(world.vm(WEB))
        .condition
        .map(|it| it.code.to_string())
}

fn guestinfo(update: Value) -> Command {
    let update = serde_json::from_value(update).unwrap();
    let change = Box::new(Edit::Guestinfo { vm: WEB, update });
    Command::Edit { change }
}

#[test]
fn a_start_and_a_migration_need_a_host_with_the_parameter() {
    let mut world = world(&[GAMMA]);
    let start = world.start(WEB);
    assert!(world.refused(start).contains(REASON));
    support(&mut world, HOST, true);
    run(&mut world);
    let refused = world.state.migration_verdict(WEB, BETA).unwrap_err();
    assert!(refused.message.contains(REASON), "{refused:?}");
    world.state.migration_verdict(WEB, GAMMA).unwrap();
}

#[test]
fn a_failover_prefers_a_host_with_the_parameter() {
    for other in [BETA, GAMMA] {
        let mut world = world(&[HOST, other]);
        run(&mut world);
        fail_over(&mut world);
        assert_eq!((world.vm(WEB).host, condition(&world)), (other, None));
        assert!(world.vm(WEB).has_tools());
    }
}

#[test]
fn a_failover_does_without_tools_until_the_vm_boots_on_a_host_that_has_them() {
    let mut world = world(&[HOST]);
    run(&mut world);
    fail_over(&mut world);
    let host = world.vm(WEB).host;
    assert!(host != HOST && !world.vm(WEB).has_tools());
    assert_eq!(condition(&world).unwrap(), "vmware_tools_unavailable");
    let other = if host == BETA { GAMMA } else { BETA };
    world.state.migration_verdict(WEB, other).unwrap();

    // Saved memory resumes without the device, also if the host has the parameter by then.
    let suspend = world.suspend(WEB);
    world.ok(suspend);
    report(&mut world, VmReport::Ended(VmExit::Suspended));
    support(&mut world, host, true);
    run(&mut world);
    assert!(!world.vm(WEB).has_tools());
    report(&mut world, VmReport::Ended(VmExit::GuestReset));
    assert!(world.vm(WEB).has_tools() && condition(&world).is_none());
}

#[test]
fn the_waiver_of_a_failover_outlasts_a_host_reboot_but_not_a_stop() {
    let mut world = world(&[HOST]);
    run(&mut world);
    fail_over(&mut world);
    let (host, boot_id) = (world.vm(WEB).host, "another".to_owned());
    world.ok(Command::HostBooted { host, boot_id });
    assert!(world.vm(WEB).is_up());
    report(&mut world, VmReport::Ended(VmExit::GuestPowerOff));
    let start = world.start(WEB);
    assert!(world.refused(start).contains(REASON));
}

#[test]
fn a_vm_comes_back_without_tools_if_its_host_has_lost_them() {
    let mut world = world(&[HOST]);
    run(&mut world);
    support(&mut world, HOST, false);
    let (host, boot_id) = (HOST, "another".to_owned());
    world.ok(Command::HostBooted { host, boot_id });
    report(&mut world, VmReport::Running);
    assert_eq!(condition(&world).unwrap(), "vmware_tools_unavailable");
}

#[test]
fn an_older_machine_loses_its_performance_counters_only_when_it_boots() {
    let mut world = three::world();
    world.ok(Command::LevelRaise { level: 6 });
    world.ok(create(WEB, three::on_disks("web", &["root"])));
    run(&mut world);
    world.ok(raise());
    support(&mut world, HOST, true);
    let suspend = world.suspend(WEB);
    world.ok(suspend);
    report(&mut world, VmReport::Ended(VmExit::Suspended));
    run(&mut world);
    assert!(!world.vm(WEB).tools.lacks_counters);
    report(&mut world, VmReport::Ended(VmExit::GuestReset));
    assert!(world.vm(WEB).tools.lacks_counters);
}

#[test]
fn only_a_reboot_keeps_the_writes_of_the_guest() {
    let mut world = world(&[HOST]);
    run(&mut world);
    assert!(!world.vm(WEB).tools.rebooted);
    let reboot = world.reboot(WEB);
    world.ok(reboot);
    report(&mut world, VmReport::Ended(VmExit::GuestPowerOff));
    assert!(world.vm(WEB).tools.rebooted);
    report(&mut world, VmReport::Ended(VmExit::GuestPowerOff));
    run(&mut world);
    assert!(!world.vm(WEB).tools.rebooted);
}

#[test]
fn guestinfo_is_bounded_and_never_shown() {
    let mut world = world(&[]);
    let half = "hunter".repeat(11_000);
    world.ok(guestinfo(json!({"set": {"GuestInfo.UserData": half}})));
    let many = Value::from_iter((0..64).map(|it| (format!("k{it}"), "hunter")));
    for (set, cause) in [
        (json!({"a": "hunter", "b": half}), "`b` does not fit"),
        (many, "does not fit"),
        (json!({"hunter 2": "x"}), "without spaces"),
        (json!({"guestinfo.": "hunter"}), "1 to 128"),
        (json!({"a": "hunter\0"}), "NUL"),
        (json!({"a": ""}), "empty value"),
        (json!({"A": "hunter", "a": "hunter"}), "given twice"),
    ] {
        let refusal = world.refused(guestinfo(json!({ "set": set })));
        assert!(
            refusal.contains(cause) && !refusal.contains("hunter"),
            "{refusal}"
        );
    }
    world.ok(guestinfo(
        json!({"set": {"b": half}, "unset": ["userdata"]}),
    ));
    let (vm, state) = (world.vm(WEB), &world.state);
    assert_eq!(state.vm_view(vm).guestinfo_keys, ["b"]);
    let (contents, seeds) = state.backup_contents(vm, world.at).unwrap();
    let public = json!([state.vm_view(vm), contents, state.definition(vm)]);
    assert!(!format!("{public} {vm:?}").contains("hunter"));
    assert_eq!(seeds.guestinfo.unwrap()["b"].0, half);
}

#[test]
fn an_erasure_deletes_the_value_that_the_guest_had_and_no_later_one() {
    let mut world = world(&[HOST]);
    run(&mut world);
    let erased = |world: &World| VmReport::GuestinfoErased {
        version: world.vm(WEB).tools.version,
        keys: vec!["a".to_owned(), "unknown".to_owned()],
    };
    world.ok(guestinfo(json!({"set": {"a": "hunter1", "b": "kept"}})));
    let late = erased(&world);
    world.ok(guestinfo(json!({"set": {"a": "hunter2"}})));
    report(&mut world, late);
    assert_eq!(world.vm(WEB).tools.guestinfo["a"].0, "hunter2");
    let current = erased(&world);
    report(&mut world, current);
    let view = world.state.vm_view(world.vm(WEB));
    assert_eq!(view.guestinfo_keys, ["a", "b"]);
    assert_eq!(view.guestinfo_erased, ["a"]);
    assert!(!json!(world.state).to_string().contains("hunter"));
}

#[test]
fn a_guest_may_be_frozen_until_it_confirms_the_thaw_or_boots_again() {
    let mut world = world(&[HOST]);
    run(&mut world);
    for end in [
        VmReport::MayBeFrozen(false),
        VmReport::Ended(VmExit::GuestReset),
    ] {
        report(&mut world, VmReport::MayBeFrozen(true));
        assert_eq!(condition(&world).unwrap(), "guest_may_be_frozen");
        report(&mut world, end);
        assert_eq!(condition(&world), None);
    }
}
