//! Shared folders, mapped security groups, and the status of a schedule.

use api::FaultCode;
use api::folders::VolumeKind;
use hostd_state::transitions::sdn::SdnChange;
use serde_json::{from_value, json};

use super::*;

const DOCS: VolumeId = VolumeId(Uuid::from_u128(0x771));
const NEW_FOLDER: VolumeId = VolumeId(Uuid::from_u128(0x772));

fn update_web(world: &mut World, fields: serde_json::Value) {
    world.ok(update(WEB, from_value(fields).unwrap()));
}

fn ready(world: &mut World, volume: VolumeId) {
    let report = Report::Ready;
    world.ok(Command::VolumeObserved { volume, report });
}

/// A backup of `web`, which has the folder `docs`.
fn with_folder(level: u32) -> (World, BackupId) {
    let mut world = world_at_level(level);
    let mut create = world.volume_create(DOCS, "docs", 64);
    if let Command::VolumeCreate { spec, .. } = &mut create {
        (spec.kind, spec.host) = (VolumeKind::Folder, Some(by_name("alpha")));
    }
    world.ok(create);
    ready(&mut world, DOCS);
    let fields = json!({"folders": [{"volume": "docs"}]});
    update_web(&mut world, fields);
    let backup = queue(&mut world, "web");
    let task = start(&mut world).task;
    let (mut contents, _) = (world.state.backup_contents(world.vm(WEB), world.at)).unwrap();
    let folders = world.state.folders_to_back_up(world.vm(WEB)).unwrap();
    contents.folders.extend(folders.into_iter().map(|it| it.1));
    let result = JobResult::BackedUp(Box::new(Stored {
        snapshot: backup.to_string(),
        contents,
        checkpoint: None,
        stats: None,
    }));
    let next = world.task();
    world.ok(report(task, JobReport::Succeeded { result, next }));
    (world, backup)
}

/// Requests a restore with the folder, allocates its volumes, and returns its warnings.
fn begin_with_folder(world: &mut World, backup: BackupId, spec: VmRestore) -> String {
    let (mut command, folder_task) = (restore(world, backup, spec.clone()), world.task());
    if let Command::Backup { change } = &mut command
        && let BackupChange::Restore { ids, .. } = &mut **change
    {
        ids.volumes.push((NEW_FOLDER, folder_task));
    }
    world.ok(command);
    ready(world, NEW_VOLUME);
    assert!(world.state.next_backup_job(HOST).is_none());
    ready(world, NEW_FOLDER);
    let task = world.state.next_backup_job(HOST).unwrap().task;
    let warnings = (world.state).queued_restore_warnings(task, &spec, Default::default());
    warnings.unwrap().join("\n")
}

fn finish(world: &mut World) {
    let job = commit(world);
    succeed(world, &job);
    // The task waits for the deletion of the replaced disks.
    let deleted = (world.state.volumes()).filter(|it| it.phase == VolumePhase::Deleting);
    for volume in Vec::from_iter(deleted.map(|it| it.id)) {
        world.ok(Command::VolumeRemoved { volume });
    }
    assert_eq!(
        world.state.task(job.task).unwrap().phase,
        TaskPhase::Succeeded
    );
}

fn folder_of(world: &World, vm: VmId) -> VolumeId {
    world.vm(vm).folders[0].volume
}

fn name_of(world: &World, volume: VolumeId) -> &str {
    assert_eq!(volume_phase(world, volume), VolumePhase::Ready);
    world.state.volume(volume).unwrap().name.as_str()
}

#[test]
fn a_backup_contains_folders_once_all_hosts_can_restore_them() {
    for level in [7, 8] {
        let (world, backup) = with_folder(level);
        let backup = world.state.backup(backup).unwrap();
        assert_eq!(backup.contains_folder("docs"), level == 8);
        let contents = &backup.stored.as_ref().unwrap().contents;
        let older = contents.clone().for_level(7);
        assert!(older.had_host_devices && older.folders.is_empty());
    }
}

#[test]
fn a_new_vm_gets_its_own_copy_of_a_folder() {
    let (mut world, backup) = with_folder(8);
    let warnings = begin_with_folder(&mut world, backup, as_copy());
    assert!(!warnings.contains("not part of"), "{warnings}");
    finish(&mut world);
    assert_eq!(
        [WEB, COPY].map(|vm| folder_of(&world, vm)),
        [DOCS, NEW_FOLDER]
    );
    assert_eq!(world.vm(COPY).folders[0].tag, "docs");
    assert_eq!(name_of(&world, NEW_FOLDER), "docs-restored");
}

#[test]
fn a_restore_in_place_keeps_the_present_folder_and_replaces_it_unless_it_is_shared() {
    for is_shared in [false, true] {
        let (mut world, backup) = with_folder(8);
        if is_shared {
            let spec = VmCreate {
                folders: from_value(json!([{"volume": "docs"}])).unwrap(),
                host: Some(by_name("alpha")),
                ..three::on_disks("db", &[])
            };
            world.ok(create(DB, spec));
        }
        let spec = VmRestore {
            delete_replaced: true,
            ..in_place()
        };
        let warnings = begin_with_folder(&mut world, backup, spec);
        assert_eq!(warnings.contains("but not attached"), is_shared);
        finish(&mut world);
        let names = [DOCS, NEW_FOLDER].map(|it| name_of(&world, it));
        let expected = match is_shared {
            true => (DOCS, ["docs", "docs-restored"]),
            false => (NEW_FOLDER, ["docs-replaced", "docs"]),
        };
        assert_eq!((folder_of(&world, WEB), names), expected);
    }
}

#[test]
fn a_restore_that_fails_or_omits_folders_leaves_the_present_folder() {
    let (mut world, backup) = with_folder(8);
    begin_with_folder(&mut world, backup, in_place());
    fail(&mut world, FaultCode::Exhausted);
    assert_eq!(volume_phase(&world, NEW_FOLDER), VolumePhase::Deleting);
    assert_eq!(
        (folder_of(&world, WEB), name_of(&world, DOCS)),
        (DOCS, "docs")
    );

    let (mut world, backup) = with_folder(8);
    let mut spec = in_place();
    spec.settings.folders = Some(Vec::new());
    begin_restore(&mut world, backup, spec);
    finish(&mut world);
    assert_eq!(
        (folder_of(&world, WEB), name_of(&world, DOCS)),
        (DOCS, "docs")
    );
}

#[test]
fn a_mapped_group_changes_no_other_security_setting_of_a_restore_in_place() {
    let mut world = world();
    let [open, strict, mapped] = [0x781, 0x782, 0x783].map(Uuid::from_u128);
    for (id, name) in [(open, "open"), (strict, "strict"), (mapped, "mapped")] {
        let (id, spec) = (
            SecurityGroupId(id),
            from_value(json!({"name": name, "rules": []})).unwrap(),
        );
        let change = SdnChange::GroupCreate { id, spec };
        world.ok(Command::Sdn { change });
    }
    let mac = world.vm(WEB).nics[0].mac.clone();
    let secure = |world: &mut World, security: serde_json::Value| {
        let nic = json!({"network": "lan", "mac": mac, "security": security});
        update_web(world, json!({"nics": [nic]}));
    };
    secure(
        &mut world,
        json!({"anti_spoofing": false, "groups": ["open"]}),
    );
    let backup = queue(&mut world, "web");
    finish_all(&mut world);
    secure(
        &mut world,
        json!({"anti_spoofing": true, "groups": ["open", "strict"]}),
    );
    let mut command = restore(&mut world, backup, in_place());
    if let Command::Backup { change } = &mut command
        && let BackupChange::Restore {
            security_groups, ..
        } = &mut **change
    {
        security_groups.insert("open".into(), by_name("mapped"));
    }
    world.ok(command);
    ready(&mut world, NEW_VOLUME);
    finish(&mut world);
    let security = json!(world.vm(WEB).nics[0].security.to_spec());
    assert_eq!(security["anti_spoofing"], true);
    assert_eq!(security["groups"], json!([strict, mapped]));
}

#[test]
fn a_schedule_shows_a_failed_backup_until_its_next_run() {
    let mut world = world();
    schedule(&mut world, 0, false);
    let cause = |world: &World| {
        let schedule = world.state.backup_schedule(NIGHTLY).unwrap();
        Some(world.state.backup_schedule_view(schedule).condition?.cause)
    };
    run_schedule(&mut world);
    fail(&mut world, FaultCode::Exhausted);
    assert!(cause(&world).unwrap().contains("no backup of `web`"));
    run_schedule(&mut world);
    assert_eq!(cause(&world), None);
}

#[test]
fn the_last_backup_of_a_deleted_vm_is_announced_before_an_age_limit_deletes_it() {
    for level in [7, 8] {
        let mut world = world_at_level(level);
        schedule(&mut world, 0, false);
        let last = run_schedule(&mut world);
        finish_all(&mut world);
        let (schedule, days) = (NIGHTLY, 1);
        world.ok(change(BackupChange::ScheduleAgeLimit { schedule, days }));
        world.pass(26 * 60);
        assert_eq!(world.state.expiring_last_backups().count(), 0);
        let delete = world.vm_delete(WEB);
        world.ok(delete);
        world.ok(Command::VmRemoved { vm: WEB });
        let is_due = |world: &World| !world.state.targets_with_aged_backups().is_empty();
        assert_eq!(is_due(&world), level == 7);
        let expiring = world.state.expiring_last_backups();
        let expiring = Vec::from_iter(expiring.map(|(backup, left_ms)| (backup.id, left_ms)));
        assert_eq!(expiring, [(last, if level == 7 { 0 } else { 86_400_000 })]);
        world.pass(25 * 60);
        assert!(is_due(&world));
    }
}
