//! Tasks and the timeline keep names, users and hosts.

use api::FaultCode;
use api::events::Noun;
use api::ids::{AuditId, HostId};
use api::monitoring::{Alert, Severity};
use api::tasks::TaskKind;
use api::users::AuditRecord;
use api::vms::{VmExit, VmPhase};
use expect_test::expect;
use hostd_state::apply::snapshot;
use hostd_state::transitions::vms::apply::Request;
use hostd_state::{Command, Meta, Report, VmReport};
use serde_json::{from_value, json};
use uuid::Uuid;

use crate::common::{self, ANNA, HOST, WEB, World, observed};

const BETA: HostId = HostId(Uuid::from_u128(21));
const GAMMA: HostId = HostId(Uuid::from_u128(22));

/// `web` runs on the first of three hosts and is protected.
fn world() -> World {
    let mut world = World::with_web();
    for (host, name) in [(BETA, "beta"), (GAMMA, "gamma")] {
        world.joined(host, name);
        world.ok(Command::NetworkObserved {
            network: common::LAN,
            host: Some(host),
            report: Report::Ready,
        });
    }
    world.ok(common::raise());
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    for host in [BETA, GAMMA] {
        for image in [common::KERNEL, common::INITRD] {
            let report = Report::Ready;
            world.ok(Command::ImageCopied {
                image,
                host,
                report,
            });
        }
    }
    world
}

fn timeline(world: &World) -> String {
    let mut entries: Vec<_> = world.state.timeline().collect();
    entries.sort_by_key(|entry| entry.revision);
    let lines = entries.iter().map(|entry| {
        let name = entry.subject.as_ref().map_or("-", |it| &it.name);
        let user = entry.user.as_deref().unwrap_or("-");
        let line = format!("{} | {name} | {user} | {}", entry.title, entry.message);
        line.trim_end().to_owned() + "\n"
    });
    lines.collect()
}

#[test]
fn a_failover_and_a_crash_are_recorded_once_and_restart_the_uptime() {
    let mut world = world();
    let first_start = world.state.started_at(WEB).unwrap();
    world.ok(Command::HostSilent { host: HOST });
    for _ in 0..2 {
        world.ok(Command::HostLost {
            host: HOST,
            term: 0,
        });
    }
    assert_eq!(world.state.started_at(WEB), None);
    world.ok(observed(WEB, 2, VmReport::Running));
    assert!(world.state.started_at(WEB).unwrap() > first_start);
    world.ok(observed(WEB, 2, VmReport::Ended(VmExit::TripleFault)));
    world.ok(Command::HostHeard { host: HOST });
    expect![[r#"
        VM started | web | cluster |
        Host unreachable | alpha | - |
        VM failed over | web | - | host `alpha` failed; the VM restarts on host `beta`
        VM started | web | - |
        VM stopped unexpectedly | web | - | the guest's CPU shut down (triple fault)
        Host reachable again | alpha | - |
    "#]]
    .assert_eq(&timeline(&world));
    let stored = snapshot::encode(&world.state).unwrap();
    assert!(snapshot::decode(&stored).unwrap() == world.state);
}

#[test]
fn a_vm_on_an_unreachable_host_is_announced_and_not_counted_as_running() {
    let mut world = world();
    for (command, is_unknown) in [
        (Command::HostSilent { host: HOST }, true),
        (Command::HostHeard { host: HOST }, false),
    ] {
        let changes = world.ok(command).changes;
        assert!(
            changes
                .iter()
                .any(|it| (it.noun, it.id) == (Noun::Vm, WEB.0))
        );
        let view = world.state.vm_view(world.vm(WEB));
        assert_eq!(
            (view.phase, view.host_unreachable),
            (VmPhase::Running, is_unknown)
        );
        let code = view.condition.map(|it| it.code);
        assert_eq!(code, is_unknown.then_some(FaultCode::HostUnreachable));
        let count = world.state.vms_counted();
        assert_eq!(
            [count.running, count.unknown],
            [!is_unknown, is_unknown].map(u32::from)
        );
    }
}

/// The metadata of `anna`'s request about the first host.
fn about_the_host(world: &World, action: &str, object: &str) -> Meta {
    let record = json!({
        "id": Uuid::from_u128(world.at.0.into()), "at": world.at, "who": "anna", "from": "",
        "action": action, "object": object, "outcome": "ok", "request_id": "",
        "subject": world.state.subject(HOST.0),
    });
    Meta {
        audit: Some(from_value(record).unwrap()),
        ..Meta::host(world.at)
    }
}

#[test]
fn a_host_that_was_powered_off_has_not_failed_unless_it_returned_in_between() {
    for has_returned in [false, true] {
        let mut world = world();
        let meta = about_the_host(&world, "host_power", "power_off");
        world.apply_with(meta, Command::AuditNote).unwrap();
        if has_returned {
            world.ok(Command::HostSilent { host: HOST });
            world.ok(Command::HostHeard { host: HOST });
        }
        world.ok(Command::HostSilent { host: HOST });
        let (host, term) = (HOST, 0);
        world.ok(Command::HostLost { host, term });
        let expected = match has_returned {
            false => "VM failed over | web | anna | host `alpha` was powered off;",
            true => "VM failed over | web | - | host `alpha` failed;",
        };
        assert!(timeline(&world).contains(expected), "{}", timeline(&world));
    }
}

#[test]
fn maintenance_names_its_user_but_only_from_level_5() {
    for (level, user) in [(4, "-"), (5, "anna")] {
        let mut world = World::furnished();
        world.joined(BETA, "beta");
        world.ok(Command::LevelRaise { level });
        let meta = about_the_host(&world, "host_maintenance_set", "alpha");
        let (host, on) = (HOST, true);
        (world.apply_with(meta, Command::HostMaintenance { host, on })).unwrap();
        let expected = format!("Maintenance mode entered | alpha | {user} |\n");
        assert_eq!(timeline(&world), expected);
    }
}

#[test]
fn a_later_step_of_a_reconfiguration_names_the_user_who_requested_it() {
    let mut world = World::furnished();
    world.ok(common::raise());
    let spec = json!({"name": "web", "memory": 256, "vcpus": 1, "boot": {"firmware": {}}});
    world.ok(common::create(WEB, from_value(spec).unwrap()));
    let start = world.start(WEB);
    world.ok(start);
    world.ok(observed(WEB, 1, VmReport::Running));
    let spec = json!({"nics": [{"network": "lan"}], "allow_restart": true});
    let request = Request {
        vm: WEB,
        task: world.task(),
        spec: from_value(spec).unwrap(),
        macs: vec!["52:4c:51:00:00:01".to_owned()],
    };
    let meta = Meta {
        by: Some(ANNA),
        ..Meta::host(world.at)
    };
    world.apply_with(meta, request.command()).unwrap();
    // The host's report of a failed hot-plug begins the reboot.
    let task = world.vm(WEB).plugs[0].task;
    world.ok(Command::VmPlugged {
        vm: WEB,
        generation: 1,
        task,
        fault: Some(common::fault(FaultCode::NotPlugged)),
    });
    let mut tasks = world.state.tasks();
    let reboot = tasks.find(|it| it.kind == TaskKind::VmReboot).unwrap();
    assert_eq!(reboot.user.as_deref(), Some("anna"));
}

#[test]
fn a_balancing_move_names_the_service_and_both_hosts() {
    use hostd_state::transitions::vms::migration::MigrationReport;
    let mut world = world();
    let record = AuditRecord {
        id: AuditId(Uuid::from_u128(1)),
        at: world.at,
        who: "host".into(),
        from: "load balancing".into(),
        action: "vm_migrate".into(),
        object: "web".into(),
        outcome: String::new(),
        request_id: String::new(),
        token: None,
        token_name: None,
        repeats: 0,
        subject: None,
        title: None,
    };
    let meta = Meta {
        audit: Some(record),
        ..Meta::host(world.at)
    };
    let (vm, task) = (WEB, api::ids::TaskId(Uuid::from_u128(500)));
    let spec = serde_json::from_str(r#"{"to": "gamma"}"#).unwrap();
    let migrate = Command::VmMigrate { vm, task, spec };
    world.apply_with(meta, migrate).unwrap();
    let started = world.state.started_at(WEB);
    let resumed = MigrationReport::Resumed {
        progress: Default::default(),
        total_ms: 1,
        downtime_ms: 1,
    };
    for report in [MigrationReport::Received, resumed] {
        world.ok(Command::VmMigrationObserved { vm, task, report });
    }
    expect![[r#"
        VM started | web | cluster |
        VM migrated | web | load balancing | from host `alpha` to host `gamma`
    "#]]
    .assert_eq(&timeline(&world));
    assert_eq!(
        world.state.timeline().last().unwrap().other_host,
        Some(HOST)
    );
    assert_eq!(world.state.started_at(WEB), started);
    let audited = world.state.audit().last().unwrap().subject.as_ref();
    assert_eq!(audited.unwrap().name, "web");
}

#[test]
fn a_task_keeps_its_names_after_a_deletion_but_only_from_level_4() {
    for is_raised in [false, true] {
        let mut world = World::with_web();
        if is_raised {
            world.ok(common::raise());
        }
        let task = api::ids::TaskId(Uuid::from_u128(500));
        let meta = Meta {
            by: Some(ANNA),
            ..Meta::host(world.at)
        };
        let delete = Command::VmDelete { vm: WEB, task };
        world.apply_with(meta, delete).unwrap();
        world.ok(Command::VmRemoved { vm: WEB });
        let task = world.state.task(task).unwrap().clone();
        let names = task.subject.map(|it| [it.name, it.host_name.unwrap()]);
        assert_eq!(names, is_raised.then(|| ["web", "alpha"].map(String::from)));
        assert_eq!(task.user.as_deref(), is_raised.then_some("anna"));
    }
}

#[test]
fn an_alert_is_recorded_once_when_raised_and_once_when_resolved() {
    let mut world = World::furnished();
    world.ok(common::raise());
    let alert = Alert {
        id: "full".into(),
        kind: "pool_nearly_full".into(),
        severity: Severity::Warning,
        object_kind: None,
        object: Some(HOST.0),
        object_name: None,
        remedy: None,
        rule: None,
        silence: None,
        acknowledgement: None,
        message: "90% full".into(),
        hint: String::new(),
    };
    for current in [vec![alert], vec![]] {
        let changes = world.state.alert_changes(&current).unwrap();
        for changes in [changes.clone(), changes] {
            world.ok(Command::AlertsObserved { changes });
        }
        assert_eq!(world.state.alert_changes(&current), None);
    }
    expect![[r#"
        Alert raised | alpha | - | 90% full
        Alert resolved | alpha | - | 90% full
    "#]]
    .assert_eq(&timeline(&world));
}
