//! VM backups: the job queue, restores, schedules and retention.

mod backlog;
mod clock;
mod complete;
mod displacement;
mod evacuation;
mod former_ids;
mod instant;
mod lifetime;
mod power_failure;
mod readers;
mod restores;
mod scope;
mod trashed;
mod undo;
mod zones;

use api::FaultCode;
use api::backup_schedules::{BackupRetention, BackupScheduleSpec, BackupTiming};
use api::backup_targets::{BackupLocation, BackupTargetCreate, BackupTargetUpdate};
use api::backups::{VmBackupCreate, VmBackupPhase, VmBackupUpdate, VmRestore};
use api::cloud_init::CloudInit;
use api::ids::*;
use api::tasks::TaskPhase;
use api::units::Mib;
use api::users::Secret;
use api::vms::*;
use api::volumes::VolumePhase;
use hostd_state::apply::snapshot;
use hostd_state::jobs::backups::*;
use hostd_state::records::backups::*;
use hostd_state::{Command, Meta, Report};
use uuid::Uuid;

use crate::common::three::{self, BETA, DATA};
use crate::common::*;

const TARGET: BackupTargetId = BackupTargetId(Uuid::from_u128(80));
const NIGHTLY: BackupScheduleId = BackupScheduleId(Uuid::from_u128(81));
const COPY: VmId = VmId(Uuid::from_u128(82));
const NEW_VOLUME: VolumeId = VolumeId(Uuid::from_u128(83));

fn change(change: BackupChange) -> Command {
    let change = Box::new(change);
    Command::Backup { change }
}

fn report(task: TaskId, report: JobReport) -> Command {
    change(BackupChange::Report { task, report })
}

#[track_caller]
fn assert_refused(world: &mut World, command: Command, reason: &str) {
    let refusal = world.refused(command);
    assert!(refusal.contains(reason), "{refusal}");
}

fn error(world: &World, task: TaskId) -> &str {
    match &world.state.task(task).unwrap().phase {
        TaskPhase::Failed { error } => &error.message,
        other => panic!("{other:?}"),
    }
}

/// Starts the next job of the first host.
#[track_caller]
fn start(world: &mut World) -> Job {
    let job = world.state.next_backup_job(HOST).unwrap().clone();
    world.ok(report(job.task, JobReport::Started(HOST)));
    job
}

fn succeed(world: &mut World, job: &Job) {
    let result = match &job.work {
        Work::Scan { .. } => JobResult::Scanned {
            repository: "repository".into(),
            missing: Vec::new(),
            ignored: 0,
        },
        Work::Backup { vm, backup, .. } => JobResult::BackedUp(Box::new(Stored {
            snapshot: backup.to_string(),
            contents: (world.state.backup_contents(world.vm(*vm), world.at))
                .unwrap()
                .0,
            checkpoint: Some("checkpoint".into()),
            stats: None,
        })),
        _ => JobResult::Done,
    };
    let next = world.task();
    world.ok(report(job.task, JobReport::Succeeded { result, next }));
}

fn finish_all(world: &mut World) {
    while world.state.next_backup_job(HOST).is_some() {
        let job = start(world);
        succeed(world, &job);
    }
}

fn fail(world: &mut World, code: FaultCode) -> TaskId {
    let task = start(world).task;
    world.ok(report(task, JobReport::Failed(fault(code))));
    task
}

fn add_target(world: &mut World) {
    let spec = Box::new(BackupTargetCreate {
        name: name("vault"),
        location: BackupLocation::Nfs {
            server: "nas".into(),
            export: "/backups".into(),
        },
        passphrase: Secret("correct horse".into()),
        upload_mib_per_second: None,
        download_mib_per_second: None,
        undelete_days: None,
    });
    let (target, task, host) = (TARGET, world.task(), HOST);
    world.ok(change(BackupChange::TargetCreate {
        target,
        task,
        host,
        spec,
    }));
}

/// Three hosts, a target, and VM `web` with the local volume `data`.
fn world() -> World {
    world_at_level(hostd_state::apply::level::LEVEL)
}

fn world_at_level(level: u32) -> World {
    let mut world = three::world();
    world.ok(Command::LevelRaise { level });
    let spec = VmCreate {
        nics: vec![nic("lan")],
        tags: vec![name("prod")],
        cloud_init: Some(Box::new(CloudInit {
            user_data: Some(Secret("#!/bin/sh\necho hunter2\n".into())),
            ..CloudInit::default()
        })),
        ..three::on_disks("web", &["data"])
    };
    world.ok(create(WEB, spec));
    add_target(&mut world);
    finish_all(&mut world);
    world
}

fn back_up(world: &mut World, vm: &str) -> (BackupId, Command) {
    let task = world.task();
    let spec = VmBackupCreate {
        vm: by_name(vm),
        target: by_name("vault"),
        full: false,
        quiesce: None,
        notes: String::new(),
    };
    let backup = BackupId(task.0);
    (backup, change(BackupChange::Create { backup, task, spec }))
}

fn queue(world: &mut World, vm: &str) -> BackupId {
    let (backup, command) = back_up(world, vm);
    world.ok(command);
    backup
}

fn backed_up() -> (World, BackupId) {
    let mut world = world();
    let backup = queue(&mut world, "web");
    finish_all(&mut world);
    (world, backup)
}

fn phase(world: &World, backup: BackupId) -> Option<VmBackupPhase> {
    Some(world.state.backup_view(world.state.backup(backup)?).phase)
}

fn restore(world: &mut World, backup: BackupId, spec: VmRestore) -> Command {
    let ids = RestoreIds {
        task: world.task(),
        vm: COPY,
        volumes: vec![(NEW_VOLUME, world.task())],
        macs: vec!["52:4c:51:80:00:00".into()],
    };
    let (host, spec) = (HOST, Box::new(spec));
    change(BackupChange::Restore {
        security_groups: Default::default(),
        backup,
        ids,
        host,
        spec,
    })
}

fn in_place() -> VmRestore {
    VmRestore {
        in_place: true,
        ..VmRestore::default()
    }
}

fn as_copy() -> VmRestore {
    VmRestore {
        name: Some(name("copy")),
        host: Some(by_name("alpha")),
        ..VmRestore::default()
    }
}

/// Requests a restore and allocates its volume.
fn begin_restore(world: &mut World, backup: BackupId, spec: VmRestore) {
    let command = restore(world, backup, spec);
    world.ok(command);
    assert!(world.state.next_backup_job(HOST).is_none());
    let (volume, report) = (NEW_VOLUME, Report::Ready);
    world.ok(Command::VolumeObserved { volume, report });
    assert_eq!(volume_phase(world, volume), VolumePhase::Creating);
}

fn commit(world: &mut World) -> Job {
    let job = start(world);
    let seeds = world
        .state
        .backup_contents(world.vm(WEB), world.at)
        .unwrap()
        .1;
    let firmware = PackedFirmware::default();
    world.ok(report(job.task, JobReport::Restored { seeds, firmware }));
    job
}

fn volume_phase(world: &World, volume: VolumeId) -> VolumePhase {
    world.state.volume(volume).unwrap().phase
}

fn schedule(world: &mut World, keep_last: u16, verify: bool) {
    let spec = BackupScheduleSpec {
        name: name("nightly"),
        target: by_name("vault"),
        vms: Vec::new(),
        tags: vec![name("PROD")],
        timing: BackupTiming::Interval { minutes: 60 },
        utc_offset_minutes: 0,
        time_zone: None,
        retention: BackupRetention {
            keep_last,
            ..BackupRetention::default()
        },
        verify,
        boot_test: false,
        boot_test_seconds: None,
        quiesce: None,
        paused: false,
        revision: None,
        scope: None,
    };
    let schedule = NIGHTLY;
    world.ok(change(BackupChange::ScheduleCreate {
        schedule,
        spec,
        scope: None,
        zone: None,
    }));
}

/// Changes the settings that the API shows, as clients do.
fn edit_schedule(world: &mut World, edit: impl FnOnce(&mut BackupScheduleSpec)) {
    let record = world.state.backup_schedule(NIGHTLY).unwrap();
    let (schedule, mut spec) = (NIGHTLY, world.state.backup_schedule_view(record).spec);
    edit(&mut spec);
    world.ok(change(BackupChange::ScheduleUpdate {
        schedule,
        spec,
        scope: None,
        zone: None,
    }));
}

/// Advances the clock to the schedule's next run, and returns the leader's command.
fn due(world: &mut World) -> (BackupId, Command) {
    let due = world.state.backup_schedule(NIGHTLY).unwrap().next_run_at;
    world.at = world.at.max(due.unwrap());
    let task = world.task();
    let (schedule, ids) = (NIGHTLY, vec![(BackupId(task.0), task)]);
    (
        ids[0].0,
        change(BackupChange::ScheduleRun {
            schedule,
            due,
            ids,
            zone: None,
        }),
    )
}

fn run_schedule(world: &mut World) -> BackupId {
    let (backup, command) = due(world);
    world.ok(command);
    backup
}

#[test]
fn a_target_keeps_only_settings_that_have_opened_its_repository() {
    let mut world = three::world();
    add_target(&mut world);
    fail(&mut world, FaultCode::Invalid);
    assert_eq!(world.state.backup_targets().count(), 0);

    add_target(&mut world);
    finish_all(&mut world);
    let passphrase = |world: &World| {
        let target = world.state.backup_target(TARGET).unwrap();
        target.access.passphrase.0.clone()
    };
    let update = |world: &mut World| {
        let update = Box::new(BackupTargetUpdate {
            passphrase: Some(Secret("battery staple".into())),
            ..BackupTargetUpdate::default()
        });
        let (target, task, host) = (TARGET, world.task(), HOST);
        world.ok(change(BackupChange::TargetUpdate {
            target,
            task,
            host,
            update,
        }));
    };
    update(&mut world);
    fail(&mut world, FaultCode::Invalid);
    assert_eq!(passphrase(&world), "correct horse");
    update(&mut world);
    assert!(!format!("{:?}", world.state).contains("battery"));
    finish_all(&mut world);
    assert_eq!(passphrase(&world), "battery staple");
}

#[test]
fn bandwidth_limits_apply_at_once_and_object_lock_only_after_a_scan() {
    use serde_json::{from_value, json};

    let mut world = world();
    let update = |world: &mut World, update| {
        let (target, task, host) = (TARGET, world.task(), HOST);
        change(BackupChange::TargetUpdate {
            target,
            task,
            host,
            update: from_value(update).unwrap(),
        })
    };
    let view = |world: &World| {
        let target = world.state.backup_target(TARGET).unwrap();
        world.state.backup_target_view(target)
    };
    let s3 = |days: u32| {
        json!({"location": {"s3": {
            "endpoint": "https://s3.example", "bucket": "b", "access_key": "a", "secret_key": "s",
            "object_lock_days": days,
        }}})
    };
    for (body, reason) in [
        (json!({"undelete_days": 1}), "only an S3 target"),
        (s3(3651), "at most 3650"),
    ] {
        let command = update(&mut world, body);
        assert_refused(&mut world, command, reason);
    }
    for body in [
        json!({"upload_mib_per_second": 5, "download_mib_per_second": 7}),
        json!({"upload_mib_per_second": 0}),
        s3(30),
    ] {
        let command = update(&mut world, body);
        world.ok(command);
    }
    let target = view(&world);
    assert_eq!(target.upload_mib_per_second, None);
    assert_eq!(target.download_mib_per_second, Some(7));
    assert!(matches!(target.location, BackupLocation::Nfs { .. }));
    finish_all(&mut world);
    assert!(matches!(view(&world).location, BackupLocation::S3(s3) if s3.object_lock_days == 30));

    let command = update(&mut world, json!({"undelete_days": 2}));
    world.ok(command);
    let job = start(&mut world);
    assert!(matches!(
        job.work,
        Work::Scan {
            undelete_days: Some(2),
            ..
        }
    ));
    let notes = hostd_state::records::backups::Notes {
        versioned: true,
        nearly_full: false,
    };
    world.ok(report(job.task, JobReport::Noted(notes)));
    assert!(matches!(&view(&world).warnings[..], [only] if only.contains("lifecycle rule")));
}

#[test]
fn a_host_runs_two_backups_at_once_and_a_prune_runs_alone() {
    let mut world = world();
    for (id, text) in [(DB, "db"), (COPY, "mail")] {
        world.ok(create(id, three::on_disks(text, &[])));
    }
    let (target, task, host) = (TARGET, world.task(), HOST);
    world.ok(change(BackupChange::TargetPrune { target, task, host }));
    let backups = ["web", "db", "mail"].map(|vm| queue(&mut world, vm));
    let (_, again) = back_up(&mut world, "web");
    assert_refused(&mut world, again, "already being backed up");
    let running = [start(&mut world), start(&mut world)];
    assert!(world.state.next_backup_job(HOST).is_none());
    assert_eq!(phase(&world, backups[2]), Some(VmBackupPhase::Queued));
    assert_refused(
        &mut world,
        report(task, JobReport::Started(HOST)),
        "does not match",
    );

    running.iter().for_each(|job| succeed(&mut world, job));
    let third = start(&mut world);
    succeed(&mut world, &third);
    assert_eq!(start(&mut world).work, Work::Prune);
    queue(&mut world, "web");
    assert!(world.state.next_backup_job(HOST).is_none());
    world.ok(change(BackupChange::Cancel { task }));
    assert!(world.state.next_backup_job(HOST).is_some());
}

#[test]
fn a_lost_host_fails_its_backup_and_the_next_success_clears_the_failure() {
    let (mut world, first) = backed_up();
    let failed = queue(&mut world, "web");
    let task = start(&mut world).task;
    for command in away(HOST) {
        world.ok(command);
    }
    assert!(error(&world, task).contains("unreachable"));
    assert_eq!(phase(&world, failed), Some(VmBackupPhase::Failed));
    let parent = world.state.backup_parent(WEB, TARGET).unwrap();
    assert_eq!(parent.snapshot, first.to_string());
    queue(&mut world, "web");
    finish_all(&mut world);
    assert_eq!(phase(&world, failed), None);
    assert_eq!(world.state.backups().count(), 2);
}

#[test]
fn a_restore_in_place_changes_the_vm_in_one_step() {
    let (mut world, backup) = backed_up();
    let instance = world.vm(WEB).cloud_init_status().unwrap().instance_id;
    let larger = VmUpdate {
        memory: Some(Mib(512)),
        notes: Some("newer".into()),
        ..VmUpdate::default()
    };
    world.ok(update(WEB, larger));
    begin_restore(&mut world, backup, in_place());
    assert_eq!(world.vm(WEB).disks[0].volume, DATA);
    let start_vm = world.start(WEB);
    assert_refused(&mut world, start_vm.clone(), "being restored");
    let thief = create(DB, three::on_disks("db", &["data-restored"]));
    assert_refused(&mut world, thief, "being restored");

    let job = commit(&mut world);
    let vm = world.vm(WEB);
    assert_eq!((vm.disks[0].volume, vm.memory), (NEW_VOLUME, Mib(256)));
    assert_eq!((vm.notes.as_str(), vm.snapshots.reverts), ("newer", 1));
    let cloud_init = vm.cloud_init_status().unwrap();
    assert!(cloud_init.has_user_data && cloud_init.instance_id == instance);
    let names = [NEW_VOLUME, DATA].map(|id| world.state.volume(id).unwrap().name.to_string());
    assert_eq!(names, ["data", "data-replaced"]);

    // The firmware state is still to be written, whatever happens to the host.
    for command in away(HOST) {
        world.ok(command);
    }
    assert_refused(&mut world, start_vm.clone(), "being restored");
    let bytes = snapshot::encode(&world.state).unwrap();
    assert_eq!(snapshot::decode(&bytes).unwrap(), world.state);
    succeed(&mut world, &job);
    assert_eq!(volume_phase(&world, DATA), VolumePhase::Ready);
    world.ok(start_vm);
}

#[test]
fn a_failed_restore_leaves_nothing_behind() {
    for spec in [in_place(), as_copy()] {
        let (mut world, backup) = backed_up();
        let before = world.vm(WEB).clone();
        begin_restore(&mut world, backup, spec);
        fail(&mut world, FaultCode::ChecksumMismatch);
        let mut after = world.vm(WEB).clone();
        after.revision = before.revision;
        assert_eq!((after, world.state.vms().count()), (before, 1));
        assert_eq!(volume_phase(&world, NEW_VOLUME), VolumePhase::Deleting);
        assert_eq!(phase(&world, backup), Some(VmBackupPhase::Damaged));
        assert!(world.state.backup_parent(WEB, TARGET).is_none());
    }
}

#[test]
fn a_recovered_cluster_keeps_the_volumes_of_an_unfinished_restore() {
    let (mut world, backup) = backed_up();
    let spec = VmRestore {
        pool: Some(by_name("nas")),
        ..as_copy()
    };
    begin_restore(&mut world, backup, spec);
    world.state.found(BETA, &Meta::host(world.at)).unwrap();
    assert_eq!(world.state.backup_jobs().count(), 0);
    let found = hostd_state::records::survey::FoundVolume::new(NEW_VOLUME);
    crate::survey::list_all(&mut world, &[found]);
    assert!(world.state.unknown_volume(NEW_VOLUME).is_some());
}

#[test]
fn a_new_vm_gets_a_new_identity_unless_the_old_one_is_free() {
    let (mut world, backup) = backed_up();
    let keep = VmRestore {
        keep_identity: true,
        ..as_copy()
    };
    let command = restore(&mut world, backup, keep);
    assert_refused(&mut world, command, "already in use");
    begin_restore(&mut world, backup, as_copy());
    commit(&mut world);
    let [web, copy] = [WEB, COPY].map(|id| world.vm(id));
    assert!(web.nics[0].mac != copy.nics[0].mac && web.uuid() != copy.uuid());
    assert_eq!(copy.cloud_init_status().unwrap().hostname, "copy");
    assert_eq!(copy.tags, web.tags);
}

#[test]
fn settings_from_a_repository_are_validated_and_reach_no_other_object() {
    let (mut world, backup) = backed_up();
    let stored = world.state.backup(backup).unwrap().stored.clone().unwrap();
    assert!(!serde_json::to_string(&stored).unwrap().contains("hunter2"));
    let import = |world: &mut World, edit: &dyn Fn(&mut api::vms::VmCreate)| {
        let (target, task, host, update) = (TARGET, world.task(), HOST, Box::default());
        world.ok(change(BackupChange::TargetUpdate {
            target,
            task,
            host,
            update,
        }));
        let mut found = FoundBackup {
            backup: BackupId(task.0),
            snapshot: task.to_string(),
            contents: stored.contents.clone(),
            notes: "\u{1b}[2J".into(),
        };
        edit(&mut found.contents.config);
        let job = start(world);
        world.ok(report(task, JobReport::Found(vec![found])));
        succeed(world, &job);
        assert_eq!(world.state.backup(BackupId(task.0)).unwrap().notes, "");
        BackupId(task.0)
    };
    let too_large = import(&mut world, &|config| config.vcpus = 200);
    let command = restore(&mut world, too_large, as_copy());
    assert_refused(&mut world, command, "1 to 128 vCPUs");

    let foreign = import(&mut world, &|config| {
        config.nics[0].network = by_name("dmz");
        config.disks[0].volume = by_name("root");
        config.passthrough = vec!["0000:03:00.0".parse().unwrap()];
    });
    let command = restore(&mut world, foreign, as_copy());
    assert_refused(&mut world, command, "network `dmz` does not exist");
    let mapped = VmRestore {
        networks: [("DMZ".to_owned(), by_name("lan"))].into(),
        ..as_copy()
    };
    begin_restore(&mut world, foreign, mapped);
    commit(&mut world);
    let copy = world.vm(COPY);
    assert_eq!(
        (copy.disks[0].volume, copy.nics[0].network),
        (NEW_VOLUME, LAN)
    );
    assert!(copy.passthrough.is_empty());
    let parent = world.state.backup_parent(WEB, TARGET).unwrap();
    assert_eq!(parent.snapshot, stored.snapshot);
}

#[test]
fn a_run_happens_once_and_reports_the_vms_that_it_skips() {
    let mut world = world();
    schedule(&mut world, 0, false);
    let [(_, old_leader), (_, new_leader)] = [due(&mut world), due(&mut world)];
    world.ok(old_leader);
    assert_refused(&mut world, new_leader, "not due");
    assert_eq!(world.state.backups().count(), 1);

    // A day without quorum, during which the first backup has not finished.
    world.at.0 += 86_400_000;
    run_schedule(&mut world);
    let schedule = world.state.backup_schedule(NIGHTLY).unwrap();
    assert!(schedule.next_run_at.unwrap() > world.at);
    assert!(
        schedule
            .condition
            .as_ref()
            .unwrap()
            .cause
            .contains("skipped `web`")
    );
    finish_all(&mut world);
    run_schedule(&mut world);
    assert!(
        world
            .state
            .backup_schedule(NIGHTLY)
            .unwrap()
            .condition
            .is_none()
    );
}

#[test]
fn retention_spares_the_last_good_backup_and_manual_and_protected_ones() {
    let (mut world, manual) = backed_up();
    schedule(&mut world, 1, true);
    let protected = run_schedule(&mut world);
    finish_all(&mut world);
    let update = VmBackupUpdate {
        protected: Some(true),
        notes: None,
        revision: None,
    };
    let backup = protected;
    world.ok(change(BackupChange::Update { backup, update }));
    let good = run_schedule(&mut world);
    finish_all(&mut world);

    run_schedule(&mut world);
    fail(&mut world, FaultCode::Exhausted);
    let damaged = run_schedule(&mut world);
    let job = start(&mut world);
    succeed(&mut world, &job);
    fail(&mut world, FaultCode::ChecksumMismatch);
    assert!(world.state.next_backup_job(HOST).is_none());
    assert_eq!(phase(&world, good), Some(VmBackupPhase::Ready));

    let newest = run_schedule(&mut world);
    finish_all(&mut world);
    let left: Vec<_> = world.state.backups().map(|backup| backup.id).collect();
    assert_eq!(left, [manual, protected, damaged, newest]);
    assert!(
        world
            .state
            .backup_target(TARGET)
            .unwrap()
            .pruned_at
            .is_some()
    );
}

#[test]
fn a_backup_whose_deletion_was_interrupted_is_not_ready() {
    let (mut world, backup) = backed_up();
    let (task, host) = (world.task(), HOST);
    world.ok(change(BackupChange::Delete { backup, task, host }));
    world.ok(change(BackupChange::Cancel { task }));
    assert_eq!(phase(&world, backup), Some(VmBackupPhase::Ready));

    let task = world.task();
    world.ok(change(BackupChange::Delete { backup, task, host }));
    fail(&mut world, FaultCode::Unavailable);
    assert_eq!(phase(&world, backup), Some(VmBackupPhase::Deleting));
    assert!(!world.state.backup(backup).unwrap().is_intact());
    let task = world.task();
    world.ok(change(BackupChange::Verify { backup, task, host }));
    finish_all(&mut world);
    assert_eq!(phase(&world, backup), Some(VmBackupPhase::Ready));

    // Retention repeats a deletion whose host was lost.
    schedule(&mut world, 1, false);
    let expired = run_schedule(&mut world);
    finish_all(&mut world);
    run_schedule(&mut world);
    let job = start(&mut world);
    succeed(&mut world, &job);
    assert!(matches!(start(&mut world).work, Work::Delete { .. }));
    for command in away(HOST) {
        world.ok(command);
    }
    assert_eq!(phase(&world, expired), Some(VmBackupPhase::Deleting));
    let newest = run_schedule(&mut world);
    finish_all(&mut world);
    let left: Vec<_> = world.state.backups().map(|backup| backup.id).collect();
    assert_eq!(left, [backup, newest]);
}

#[test]
fn backups_follow_their_vm_into_a_project_and_respect_its_limits() {
    use hostd_state::records::access::Restrictions;
    use serde_json::{from_value, json};

    let shop = ProjectId(Uuid::from_u128(90));
    let (mut world, earlier) = backed_up();
    let shared = [("network", LAN.0), ("image", KERNEL.0), ("image", INITRD.0)];
    let shared = shared
        .map(|(kind, id)| json!({"share": {"object": {"kind": kind, "id": id}, "shared": true}}));
    let spec = json!({"name": "shop", "quota": {"vcpus": world.vm(WEB).vcpus}});
    let create = json!({"create": {"id": shop, "spec": spec}});
    let moved = json!({"move": {"id": shop, "objects": [{"kind": "vm", "id": WEB}]}});
    for change in shared.into_iter().chain([create, moved]) {
        let change = from_value(change).unwrap();
        world.ok(Command::Project { change });
    }
    schedule(&mut world, 5, false);
    let scheduled = run_schedule(&mut world);
    finish_all(&mut world);
    assert_eq!(phase(&world, scheduled), Some(VmBackupPhase::Ready));
    for backup in [earlier, scheduled] {
        assert_eq!(world.state.project_of(backup.0), Some(shop));
    }

    let member = Meta {
        project: Some(shop),
        restrictions: Restrictions {
            no_host_resources: true,
            ..Restrictions::default()
        },
        ..Meta::host(world.at)
    };
    let with = |settings| VmRestore {
        settings: from_value(settings).unwrap(),
        ..in_place()
    };
    let spoofing = json!({"nics": [{"network": "lan", "security": {"anti_spoofing": false}}]});
    for (spec, reason) in [
        (as_copy(), "has a quota"),
        (with(json!({"vcpus": 4})), "has a quota"),
        (with(spoofing), "anti-spoofing"),
        (with(json!({"resource_pool": "gold"})), "resource pool"),
    ] {
        let command = restore(&mut world, scheduled, spec);
        let refused = world.apply_with(member.clone(), command).unwrap_err();
        assert!(refused.message.contains(reason), "{refused}");
    }

    begin_restore(&mut world, scheduled, in_place());
    let job = commit(&mut world);
    succeed(&mut world, &job);
    assert_eq!(world.vm(WEB).disks[0].volume, NEW_VOLUME);
    assert_eq!(world.state.project_of(NEW_VOLUME.0), Some(shop));
}

#[test]
fn a_cancelled_backup_task_removes_only_its_own_backup() {
    let (mut world, first) = backed_up();
    let second = queue(&mut world, "web");
    let task = start(&mut world).task;
    world.ok(Command::TaskCancel { task });
    world.assert_cancelled(task);
    assert_eq!(phase(&world, first), Some(VmBackupPhase::Ready));
    assert_eq!(phase(&world, second), None);
    world.assert_too_late(task);
}

#[test]
fn a_restore_in_place_refuses_the_changes_that_it_would_undo() {
    let (mut world, backup) = backed_up();
    begin_restore(&mut world, backup, in_place());
    let resize = patch(WEB, serde_json::json!({"memory": 512}));
    assert_refused(&mut world, resize, "being restored");
}

#[test]
fn a_queued_job_names_what_goes_first() {
    let mut world = world();
    let (target, task, host) = (TARGET, world.task(), HOST);
    world.ok(change(BackupChange::TargetPrune { target, task, host }));
    start(&mut world);
    let backup = TaskId(queue(&mut world, "web").0);
    let wait = world.wait_of(backup).unwrap();
    assert!(wait.cause.contains(&task.to_string()), "{wait:?}");
    world.ok(change(BackupChange::Cancel { task }));
    assert_eq!(world.wait_of(backup), None);
}

#[test]
fn jobs_that_wait_for_a_lock_do_not_keep_a_restore_out() {
    let (mut world, backup) = backed_up();
    world.ok(create(DB, three::on_disks("db", &[])));
    for vm in ["web", "db"] {
        queue(&mut world, vm);
    }
    let (task, host) = (world.task(), HOST);
    world.ok(change(BackupChange::Verify { backup, task, host }));
    let waiting = [(); 3].map(|()| start(&mut world).task);
    begin_restore(&mut world, backup, as_copy());
    assert!(world.state.next_backup_job(HOST).is_none());
    for task in waiting {
        let why = Some(fault(FaultCode::RepositoryLocked));
        world.ok(Command::TaskWaits { task, why });
    }
    assert!(start(&mut world).restore().is_some());
}

#[test]
fn a_restore_that_has_replaced_the_disks_can_be_cancelled_only_while_it_waits() {
    let (mut world, backup) = backed_up();
    begin_restore(&mut world, backup, in_place());
    let task = commit(&mut world).task;
    let refused = world.apply(Command::TaskCancel { task }).unwrap_err();
    assert!(refused.message.contains("restored disks"), "{refused}");
    let why = Some(fault(FaultCode::parse("pool_unavailable")));
    world.ok(Command::TaskWaits { task, why });
    world.ok(Command::TaskCancel { task });
    assert!(world.state.backup_job(task).is_none());
}

#[test]
fn a_vm_is_at_risk_unless_it_has_an_intact_backup_from_the_last_eight_days() {
    let risk = |world: &World, days: u64| {
        let mut all = crate::risks::risks(world, api::risks::RiskKind::NoBackup, days * 86_400_000);
        all.pop().map(|it| it.message).unwrap_or_default()
    };
    let mut world = world();
    queue(&mut world, "web");
    fail(&mut world, FaultCode::Unreachable);
    let none = "the VM has no backup, and no active schedule includes it";
    assert_eq!(risk(&world, 0), none);
    queue(&mut world, "web");
    finish_all(&mut world);
    schedule(&mut world, 1, false);
    assert_eq!(risk(&world, 7), "");
    let old = "the last backup is 8 days old, although a schedule includes it";
    assert_eq!(risk(&world, 8), old);
}
