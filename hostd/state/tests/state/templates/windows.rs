//! Deployments with Windows settings.

use api::units::Millis;
use hostd_state::records::vms::snapshots::SnapshotAct;
use hostd_state::{Report, VmReport};
use serde_json::{Value, json};

use super::*;

/// Deploys `app-1` and `app-2`.
fn deploy_windows(world: &mut World, os: Os, settings: Value) -> Command {
    let mut request = json!({"administrator_password": "hunter2"});
    for (key, value) in settings.as_object().unwrap() {
        request[key] = value.clone();
    }
    let mut command = deploy(world, 2, CloudInit::default());
    let spec = spec_of(&mut command);
    spec.cloud_init = None;
    spec.windows = Some(serde_json::from_value(request).unwrap());
    spec.settings.os = Some(os);
    command
}

pub(super) fn spec_of(command: &mut Command) -> &mut api::templates::TemplateDeploy {
    match command {
        Command::Template {
            change: TemplateChange::Deploy { spec, .. },
            ..
        } => spec,
        other => panic!("{other:?}"),
    }
}

fn ready() -> World {
    let mut world = capturing();
    world.ok(captured());
    world
}

#[test]
fn settings_that_windows_or_xml_cannot_hold_are_refused_without_quoting_secrets() {
    let mut world = ready();
    let join = |key: &str, value: &str| {
        let mut domain = json!({"name": "example.org", "user": "join", "password": "hunter2"});
        domain[key] = value.into();
        json!({"domain": domain})
    };
    let mut without_dns = join("user", "CORP\\join");
    without_dns["interfaces"] = json!([{"address": "10.77.0.8/24"}]);
    for (settings, reason) in [
        (
            json!({"computer_name": "fourteen-chars"}),
            "`fourteen-chars-1` is not a valid computer name",
        ),
        (json!({"computer_name": "a.b"}), "computer name"),
        (json!({"computer_name": "a<b"}), "computer name"),
        (json!({"computer_name": ""}), "computer name"),
        (json!({"administrator_password": ""}), "1 to 127"),
        (
            json!({"administrator_password": "hunter2".repeat(19)}),
            "1 to 127",
        ),
        (
            json!({"administrator_password": "hunter2\0"}),
            "control character",
        ),
        (join("password", "hunter2\u{1b}"), "control character"),
        (join("password", "hunter2\r\n"), "control character"),
        (join("password", "hunter2\u{ffff}"), "noncharacter"),
        (
            join("organizational_unit", "OU=\u{b},DC=org"),
            "control character",
        ),
        (
            join("organizational_unit", "Servers"),
            "organizational unit",
        ),
        (join("user", "a\\b@c"), "domain user"),
        (join("name", "example.org<"), "domain name"),
        (without_dns, "needs a DNS server"),
        (
            json!({"time_zone_id": "Europe/Berlin"}),
            "Windows time zone",
        ),
        (json!({"locale": "english"}), "locale"),
        (json!({"product_key": "hunter2"}), "product key"),
        (
            json!({"interfaces": [{"address": "10.77.0.254/24"}]}),
            "not a host address",
        ),
    ] {
        let command = deploy_windows(&mut world, Os::WindowsServer, settings);
        let refusal = world.refused(command);
        assert!(
            refusal.contains(reason) && !refusal.contains("hunter2"),
            "{reason}: {refusal}"
        );
    }
    let linux = deploy_windows(&mut world, Os::Linux, json!({}));
    assert_refused(&mut world, linux, "do not apply to the guest OS `linux`");
    let mut both = deploy_windows(&mut world, Os::Windows11, json!({}));
    spec_of(&mut both).cloud_init = Some(CloudInit::default());
    assert_refused(&mut world, both, "cannot be combined");

    let mut digits = deploy_windows(&mut world, Os::Windows11, json!({"computer_name": "123"}));
    spec_of(&mut digits).count = None;
    if let Command::Template {
        change: TemplateChange::Deploy { vms, .. },
        ..
    } = &mut digits
    {
        vms.truncate(1);
    }
    assert_refused(&mut world, digits, "`123` is not a valid computer name");
}

#[test]
fn deleting_the_answer_file_forgets_the_secrets_and_keeps_the_address() {
    let mut world = ready();
    let settings = json!({
        "computer_name": "SQL_A", "interfaces": [{"address": "10.77.0.8/24"}], "dns_servers": ["10.77.0.2"],
        "domain": {"name": "example.org", "user": "join@example.org", "password": "hunter3"},
    });
    let command = deploy_windows(&mut world, Os::WindowsServer, settings);
    let meta = hostd_state::Meta::host(Millis(0));
    assert_eq!(hostd_state::apply::level::needs(&meta, &command), Some(4));
    world.ok(command.clone());
    let restored = snapshot::decode(&snapshot::encode(&world.state).unwrap()).unwrap();
    assert_eq!(restored, world.state);

    let record = world.state.vm_ref(&by_name("app-2")).unwrap().clone();
    let view = world.state.vm_view(&record);
    let status = view.windows.as_ref().unwrap();
    assert_eq!(
        (status.computer_name.as_str(), &view.cloud_init),
        ("SQL_A-2", &None)
    );
    assert_eq!(
        status.interfaces[0].address.as_deref(),
        Some("10.77.0.9/24")
    );
    assert_eq!(status.time_zone_id.as_deref(), Some("UTC"));
    let backup = world.state.backup_contents(&record, Millis(0)).unwrap();
    assert_eq!(backup.0.config.cloud_init, None);
    let shown = format!("{command:?} {record:?} {}", json!([view, backup]));
    assert!(!shown.contains("hunter"));

    let vm = record.id;
    let config = Some(CloudInit::default());
    assert_refused(
        &mut world,
        Command::VmCloudInitSet { vm, config },
        "has Windows settings",
    );
    assert!(json!(record).to_string().contains("hunter3"));
    world.ok(Command::VmAnswerFileDelete { vm });
    assert!(!json!(world.vm(vm)).to_string().contains("hunter"));
    assert_eq!(world.vm(vm).seed_cdroms(), 1);
    let config = Some(with_address("10.77.0.9/24", None));
    let duplicate = Command::VmCloudInitSet { vm: WEB, config };
    assert_refused(&mut world, duplicate, "VM `app-2` already has the address");
    assert_refused(
        &mut world,
        Command::VmAnswerFileDelete { vm: WEB },
        "has no answer file",
    );
}

/// A stopped VM with an answer file.
fn deployed(level: u32) -> (World, VmId) {
    let mut world = capturing_at(Command::LevelRaise { level }, nic("lan"));
    world.ok(captured());
    let mut command = deploy_windows(&mut world, Os::WindowsServer, json!({}));
    spec_of(&mut command).host = Some(by_name("alpha"));
    world.ok(command);
    let vm = world.state.vm_ref(&by_name("app-1")).unwrap();
    let (vm, volume, report) = (vm.id, vm.disks[0].volume, Report::Ready);
    world.ok(Command::VolumeObserved { volume, report });
    (world, vm)
}

fn report(world: &mut World, vm: VmId, report: VmReport) {
    world.ok(observed(vm, world.vm(vm).generation, report));
}

fn boot(world: &mut World, vm: VmId) {
    let start = world.start(vm);
    world.ok(start);
    report(world, vm, VmReport::Running);
}

fn snapshot(world: &mut World, vm: VmId, act: SnapshotAct, text: &str) {
    let task = world.task();
    world.ok(Command::VmSnapshot {
        vm,
        task,
        act,
        name: name(text),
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

/// Whether the answer file is on the guest's CD, and whether the cluster stores it.
fn answer_file(world: &World, vm: VmId) -> (bool, bool) {
    let windows = world.vm(vm).windows().unwrap();
    (windows.offered().is_some(), windows.answers.is_some())
}

#[test]
fn the_answer_file_is_deleted_at_the_first_reboot_with_the_new_name() {
    let (mut world, vm) = deployed(8);
    boot(&mut world, vm);
    report(&mut world, vm, VmReport::Ended(VmExit::GuestReset));
    report(&mut world, vm, VmReport::Running);
    report(&mut world, vm, VmReport::WindowsNamed);
    assert_eq!(answer_file(&world, vm), (true, true));
    report(&mut world, vm, VmReport::Ended(VmExit::GuestReset));
    assert_eq!(answer_file(&world, vm), (false, false));
}

#[test]
fn the_answer_file_of_an_existing_vm_is_deleted_after_a_day_of_running() {
    let (mut world, vm) = deployed(7);
    boot(&mut world, vm);
    world.pass(25 * 60);
    world.ok(raise());
    world.pass(23 * 60);
    // Neither a jump of the date nor the time of a stopped VM counts.
    world.at.0 += 7 * 86_400_000;
    world.pass(1);
    report(&mut world, vm, VmReport::Ended(VmExit::GuestPowerOff));
    world.pass(2 * 60);
    boot(&mut world, vm);
    let revision = world.vm(vm).revision;
    world.pass(50);
    assert_eq!(
        (answer_file(&world, vm), world.vm(vm).revision),
        ((true, true), revision)
    );
    world.pass(20);
    assert_eq!(answer_file(&world, vm), (false, false));

    let is_stale = |world: &World| world.vm(vm).windows().unwrap().has_stale_disc;
    assert!(is_stale(&world));
    report(&mut world, vm, VmReport::AnswerFileRemoved);
    assert!(!is_stale(&world));
}

#[test]
fn a_snapshot_from_before_the_setup_gets_its_answer_file_back() {
    let (mut world, vm) = deployed(8);
    let set_up = |world: &mut World| {
        boot(world, vm);
        report(world, vm, VmReport::WindowsNamed);
        report(world, vm, VmReport::Ended(VmExit::GuestPowerOff));
        assert_eq!(answer_file(world, vm), (false, true));
    };
    snapshot(&mut world, vm, SnapshotAct::Take, "fresh");
    set_up(&mut world);
    snapshot(&mut world, vm, SnapshotAct::Revert, "fresh");
    assert_eq!(answer_file(&world, vm), (true, true));

    set_up(&mut world);
    snapshot(&mut world, vm, SnapshotAct::Take, "later");
    snapshot(&mut world, vm, SnapshotAct::Revert, "later");
    assert_eq!(answer_file(&world, vm), (false, true));
    snapshot(&mut world, vm, SnapshotAct::Delete, "fresh");
    assert_eq!(answer_file(&world, vm), (false, false));
}
