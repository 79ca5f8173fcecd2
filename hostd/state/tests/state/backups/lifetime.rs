//! Backups that outlive their VM, their target or their cluster.

use api::FaultCode;
use api::configuration_backups::ConfigurationBackupSet;
use api::projects::ObjectKind;
use api::units::Millis;
use hostd_state::records::access::ObjectId;
use hostd_state::transitions::projects::ProjectChange;
use serde_json::{from_value, json};

use super::clock::{back_up_at, catalog};
use super::*;

const DAY: u64 = 86_400_000;
const HR: ProjectId = ProjectId(Uuid::from_u128(90));

fn delete_web(world: &mut World) {
    let command = world.vm_delete(WEB);
    world.ok(command);
    world.ok(Command::VmRemoved { vm: WEB });
}

fn protect(world: &mut World, backup: BackupId, protected: bool) {
    let update = from_value(json!({"protected": protected})).unwrap();
    world.ok(change(BackupChange::Update { backup, update }));
}

fn expire(world: &mut World) -> Vec<BackupId> {
    let (target, task, host) = (TARGET, world.task(), HOST);
    world.ok(change(BackupChange::Expire { target, task, host }));
    finish_all(world);
    catalog(world)
}

#[test]
fn an_age_limit_ignores_the_date_and_ends_the_backups_of_a_deleted_vm() {
    let mut world = world();
    schedule(&mut world, 0, false);
    let now = world.at.0;
    let [kept, old, newest] = [(); 3].map(|()| back_up_at(&mut world, now));
    protect(&mut world, kept, true);
    let (schedule, days) = (NIGHTLY, 1);
    world.ok(change(BackupChange::ScheduleAgeLimit { schedule, days }));
    world.at = Millis(now + 3650 * DAY);
    world.pass(23 * 60);
    assert_eq!(expire(&mut world), [kept, old, newest]);
    world.pass(61);

    let mut restored = world.state.clone();
    assert_eq!(restored.targets_with_aged_backups(), [TARGET]);
    restored.found(BETA, &Meta::host(world.at)).unwrap();
    assert!(restored.targets_with_aged_backups().is_empty());

    assert_eq!(expire(&mut world), [kept, newest]);
    delete_web(&mut world);
    world.pass(25 * 60);
    assert_eq!(expire(&mut world), [kept]);
}

#[test]
fn a_restored_cluster_removes_no_protection_mark() {
    let (mut world, backup) = backed_up();
    protect(&mut world, backup, true);
    protect(&mut world, backup, false);
    world.state.found(BETA, &Meta::host(world.at)).unwrap();
    let view = world.state.backup_view(world.state.backup(backup).unwrap());
    assert!(view.protected && !view.protection_pending);
}

#[test]
fn a_target_that_is_added_again_keeps_projects_and_networks() {
    for (level, moves_first) in [(5, true), (6, true), (6, false)] {
        let mut world = world_at_level(5);
        let backup = queue(&mut world, "web");
        finish_all(&mut world);
        world.ok(Command::LevelRaise { level });
        let stored = world.state.backup(backup).unwrap().stored.clone().unwrap();
        let object = |kind, id| ObjectId { kind, id };
        let images = world
            .state
            .images()
            .map(|it| object(ObjectKind::Image, it.id.0));
        let mut objects = vec![
            object(ObjectKind::Vm, WEB.0),
            object(ObjectKind::Network, LAN.0),
        ];
        objects.extend(images);
        let (id, spec) = (HR, from_value(json!({"name": "hr"})).unwrap());
        let project = |change| Command::Project { change };
        world.ok(project(ProjectChange::Create { id, spec }));
        let mut steps = [
            change(BackupChange::TargetDelete { target: TARGET }),
            project(ProjectChange::Move { id, objects }),
        ];
        steps.rotate_left(moves_first.into());
        for command in steps {
            world.ok(command);
        }
        delete_web(&mut world);

        add_target(&mut world);
        let task = start(&mut world).task;
        let found = FoundBackup {
            backup,
            snapshot: stored.snapshot,
            contents: stored.contents,
            notes: String::new(),
        };
        world.ok(report(task, JobReport::Found(vec![found])));
        assert_eq!(world.state.project_of(backup.0) == Some(HR), level == 6);
        let networks = &world.state.backup(backup).unwrap().renamed_networks;
        assert_eq!(*networks == [(name("lan"), LAN)], level == 6);
    }
}

#[test]
fn a_target_does_not_move_during_a_backup() {
    let mut world = world();
    queue(&mut world, "web");
    let backup = start(&mut world);
    let location = json!({"location": {"nfs": {"server": "nas", "export": "/new"}}});
    let (target, task, host, update) = (TARGET, world.task(), HOST, from_value(location).unwrap());
    world.ok(change(BackupChange::TargetUpdate {
        target,
        task,
        host,
        update,
    }));
    assert!(world.state.next_backup_job(HOST).is_none());
    succeed(&mut world, &backup);
    queue(&mut world, "web");
    let scan = start(&mut world);
    assert!(scan.task == task && world.state.next_backup_job(HOST).is_none());
    succeed(&mut world, &scan);
    assert!(world.state.next_backup_job(HOST).is_some());
}

#[test]
fn a_configuration_backup_is_due_after_its_interval_or_soon_after_a_failure() {
    let mut world = world();
    let run = |world: &mut World, set| {
        world.at = Millis(100 * DAY);
        let (task, host) = (world.task(), HOST);
        world.ok(change(BackupChange::ConfigurationRun { task, host, set }));
    };
    let due = |world: &World| {
        [0, 100 * DAY, 100 * DAY + 900_000, 101 * DAY]
            .map(|now| world.state.is_configuration_backup_due(Millis(now)))
    };
    let set = json!({"target": "vault", "passphrase": "battery staple"});
    run(&mut world, from_value(set).unwrap());
    assert_eq!(due(&world), [false; 4]);
    fail(&mut world, FaultCode::Unavailable);
    assert_eq!(due(&world), [true, false, true, true]);

    run(&mut world, ConfigurationBackupSet::default());
    let (task, next) = (start(&mut world).task, world.task());
    let title = world.state.task(task).unwrap().title.as_deref();
    assert_eq!(title, Some("Back up configuration"));
    let result = JobResult::ConfigurationSaved(vec!["snapshot".into()]);
    world.ok(report(task, JobReport::Succeeded { result, next }));
    assert_eq!(due(&world), [true, false, false, true]);
    world.state.found(BETA, &Meta::host(world.at)).unwrap();
    assert_eq!(due(&world), [false; 4]);
}

fn nfs(server: &str, export: &str) -> serde_json::Value {
    json!({"nfs": {"server": server, "export": export}})
}

#[test]
fn a_pool_is_neither_created_over_a_backup_target_nor_changed_to_its_export() {
    let create = |world: &mut World, export| Command::PoolCreate {
        pool: PoolId(Uuid::from_u128(91)),
        task: world.task(),
        spec: from_value(json!({"name": "more", "kind": nfs("NAS", export)})).unwrap(),
    };
    let risk = |world: &World| {
        let target = world.state.backup_target(TARGET).unwrap();
        world.state.target_shares_server(target).unwrap_or_default()
    };
    let readdress = |server, export| {
        let update = from_value(json!({"kind": nfs(server, export)})).unwrap();
        let id = three::NAS;
        let change = Box::new(hostd_state::transitions::edits::Edit::Pool { id, update });
        Command::Edit { change }
    };
    let mut old = world_at_level(7);
    let command = create(&mut old, "/");
    old.ok(command);
    assert!(risk(&old).contains("inside the export of pool `more`"));

    let mut world = world();
    assert!(risk(&world).contains("same server as pool `nas`"));
    for export in ["/", "/backups/"] {
        for command in [create(&mut world, export), readdress("nas", export)] {
            assert_refused(&mut world, command, "`vault` is inside this export");
        }
    }
    world.ok(readdress("filer", "/backups"));
    assert_eq!(risk(&world), "");
    let command = create(&mut world, "/back");
    world.ok(command);
}

#[test]
fn a_configuration_backup_follows_a_move_whose_old_copy_stays() {
    use hostd_state::transitions::moves::MoveReport::{CleanedUp, Starting, Synchronized};
    for level in [7, hostd_state::apply::level::LEVEL] {
        let mut world = world_at_level(level);
        let set = from_value(json!({"target": "vault", "passphrase": "battery staple"})).unwrap();
        let (task, host, next) = (world.task(), HOST, world.task());
        world.ok(change(BackupChange::ConfigurationRun { task, host, set }));
        start(&mut world);
        let result = JobResult::ConfigurationSaved(vec!["snapshot".into()]);
        world.ok(report(task, JobReport::Succeeded { result, next }));

        world.at.0 += 3_600_000;
        let (volume, task, spec) = (ROOT, world.task(), Default::default());
        world.ok(Command::VolumeMove { volume, task, spec });
        let observed = |report| Command::VolumeMoveObserved {
            volume,
            task,
            report,
        };
        world.ok(observed(Starting(1)));
        world.ok(observed(Synchronized(1)));
        let due = |world: &World| {
            [0, 60_000].map(|it| (world.state).is_configuration_backup_due(Millis(world.at.0 + it)))
        };
        assert_eq!(due(&world), [false, level > 7]);
        world.ok(observed(CleanedUp));
        assert_eq!(due(&world), [false; 2]);
    }
}
