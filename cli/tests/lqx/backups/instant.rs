//! Instant restores, single disks, attached disks and boot tests.

use std::time::{Duration, Instant};

use api::ids::{VmId, VolumeId};

use super::*;

/// The VM's ID, and the volume of one of its disks.
pub(super) fn disk_of(lab: &Lab, vm: &str, index: usize) -> (VmId, VolumeId) {
    let vm = lab.json(&format!("vm show {vm}"));
    let volume = text(&vm["disks"][index]["volume"]);
    (text(&vm["id"]).parse().unwrap(), volume.parse().unwrap())
}

pub(super) fn guest_reads(
    lab: &Lab,
    (vm, volume): (VmId, VolumeId),
    offset: usize,
    len: usize,
) -> Vec<u8> {
    let mut bytes = vec![0xff; len];
    let guest = lab.cluster.hosts[0].launcher().unwrap();
    guest.read(vm, volume, offset as u64, &mut bytes).unwrap();
    bytes
}

pub(super) fn is_copied(lab: &Lab, volume: VolumeId) -> bool {
    lab.json(&format!("volume show {volume}"))["copy"].is_null()
}

fn backed_up_web(lab: &Lab) -> (Vec<u8>, String) {
    let disk = create_web(lab);
    add_target(lab, PASSPHRASE, 0);
    let backup = text(&lab.json("backup create web")["name"]).to_owned();
    (disk, backup)
}

/// Damages a chunk of the disk, and returns the function that repairs it.
pub(super) fn damage_a_chunk(lab: &Lab) -> impl FnOnce() + use<> {
    let packs = files_below(&lab.file(REPOSITORY).join("data")).into_iter();
    let pack = packs.max_by_key(|it| it.metadata().unwrap().len()).unwrap();
    let intact = fs::read(&pack).unwrap();
    // The small files of the backup are at an end of the same pack.
    let file = File::options().write(true).open(&pack).unwrap();
    file.write_all_at(b"bit rot", 4 * MIB as u64).unwrap();
    move || file.write_all_at(&intact, 0).unwrap()
}

#[test]
fn a_vm_with_an_incomplete_disk_is_deleted_only_with_its_volumes() {
    let lab = Lab::start(1);
    let (_, backup) = backed_up_web(&lab);
    let volumes = lab.names("volume list");
    let _never_repaired = damage_a_chunk(&lab);
    lab.ok(&format!("backup restore {backup} --name copy --instant"));
    lab.prints(1, "vm delete copy", "together with its volumes");
    lab.ok("vm delete copy --volumes");
    assert_eq!(lab.names("vm list"), ["web"]);
    assert_eq!(lab.names("volume list"), volumes);
    lab.ok(&format!("backup delete {backup}"));
}

#[test]
fn a_vm_runs_before_its_disk_is_restored_and_keeps_its_writes() {
    let mut lab = Lab::start(1);
    let (mut disk, backup) = backed_up_web(&lab);
    // The copy cannot complete while a chunk is damaged.
    let repair = damage_a_chunk(&lab);
    lab.ok(&format!(
        "backup restore {backup} --name copy --instant --start"
    ));
    let (vm, volume) = disk_of(&lab, "copy", 0);
    assert!(eventually(|| alerts(&lab) == ["backup_damaged"]));
    assert!(!is_copied(&lab, volume));
    lab.prints(1, &format!("backup delete {backup}"), "still being copied");
    lab.prints(1, "backup target delete vault", "still being copied");

    let written = noise(7, MIB);
    let guest = lab.cluster.hosts[0].launcher().unwrap();
    guest.write(vm, volume, 12 * MIB as u64, &written).unwrap();
    // The simulated VM keeps its volume locked while a handle of its launcher exists.
    drop(guest);
    disk[12 * MIB..13 * MIB].copy_from_slice(&written);
    lab.runtime
        .block_on(lab.cluster.hosts[0].restart())
        .unwrap();
    repair();
    assert!(eventually(|| is_copied(&lab, volume)));
    assert!(fs::read(volume_file(&lab, "copy")).unwrap() == disk);
    lab.ok(&format!("backup delete {backup}"));
}

#[test]
fn a_disk_is_restored_alone_and_attached_to_a_running_vm() {
    let lab = Lab::start(1);
    let (disk, backup) = backed_up_web(&lab);
    let restore = format!("backup restore-disk {backup}");
    lab.prints(1, &format!("{restore} --disk 1"), "has no disk 1");
    let volume = lab.json(&format!("{restore} --disk web-disk0"));
    assert_eq!(volume["name"], "web-disk0-restored");
    let file = volume_file(&lab, "web").with_file_name(format!("{}.raw", text(&volume["id"])));
    assert!(fs::read(file).unwrap() == disk);

    lab.ok("vm start web");
    let attach = format!("backup attach {backup} --vm web");
    lab.ok(&attach);
    assert_eq!(lab.json("vm show web")["disks"][1]["read_only"], true);
    let attached = disk_of(&lab, "web", 1);
    // Across the end of a chunk, and across the end of the data.
    for offset in [3 * MIB - 512, 8 * MIB - 512] {
        assert!(guest_reads(&lab, attached, offset, 4096) == disk[offset..][..4096]);
    }
    lab.ok("vm disk detach web web-disk0-backup");
    assert!(eventually(|| lab.names("volume list").len() == 2));
    lab.ok(&attach);
    lab.ok("vm stop web");
    lab.prints(
        0,
        "vm delete web",
        "volume web-disk0 kept\nvolume web-disk0-backup deleted",
    );
}

#[test]
fn the_timeline_of_each_vm_that_a_backup_concerns_has_names_and_users() {
    let lab = Lab::start(1);
    let (_, backup) = backed_up_web(&lab);
    let backup_id = text(&lab.json(&format!("backup show {backup}"))["id"]).to_owned();
    let other_id = text(&lab.json("vm create other --memory 64M")["id"]).to_owned();
    // As the dashboard does, the requests name their objects by ID.
    lab.runtime.block_on(async {
        let client = lab.cluster.client(0).unwrap();
        let attach = serde_json::json!({"vm": other_id, "disk": 0});
        let attach = serde_json::from_value(attach).unwrap();
        let attached = client.vm_backup_attach_disk(&backup_id, &attach).await;
        let limit = Duration::from_secs(60);
        client
            .task_wait(attached.unwrap().task, limit)
            .await
            .unwrap();
    });
    let tasks = lab.json("task list");
    let mut tasks = tasks.as_array().unwrap().iter();
    let adding = tasks.find(|task| task["kind"] == "vm_disk_add").unwrap();
    assert_eq!(adding["user"], "admin");
    lab.ok("vm disk detach other web-disk0-backup");
    assert!(eventually(|| lab.names("volume list") == ["web-disk0"]));
    lab.ok(&format!("backup restore {backup_id} --name copy"));
    lab.ok("volume resize web-disk0 --size 32M");
    lab.ok(&format!("backup delete {backup}"));

    let (attached, restored) = (format!("{backup} to other"), format!("{backup} as copy"));
    for (vm, kind, message) in [
        ("other", "vm_backup_attach_disk", attached.as_str()),
        ("web", "vm_backup_attach_disk", attached.as_str()),
        ("copy", "vm_backup_restore", restored.as_str()),
        ("web", "volume_update", ""),
        ("web", "vm_backup_delete", ""),
    ] {
        let entries = lab.json(&format!("timeline --vm {vm}"));
        let found = entries
            .as_array()
            .unwrap()
            .iter()
            .find(|it| it["kind"] == kind);
        let entry = found.unwrap_or_else(|| panic!("no {kind} for {vm}: {entries}"));
        assert_eq!([&entry["user"], &entry["message"]], ["admin", message]);
    }
    assert!(!lab.ok("timeline --vm other").contains("Restore"));
}

#[test]
fn a_schedule_boots_its_backups_and_alerts_if_the_agent_is_silent() {
    let lab = Lab::start(1);
    create_web(&lab);
    add_target(&lab, PASSPHRASE, 0);
    lab.ok("backup schedule create nightly --tags prod --at 02:00 --paused --boot-test");
    let result = || {
        let newest = || lab.json("backup list")[0]["boot_test"].clone();
        assert!(eventually(|| !newest().is_null()));
        assert!(eventually(|| lab.names("volume list") == ["web-disk0"]));
        assert_eq!(lab.names("vm list"), ["web"]);
        newest()
    };

    lab.ok("backup schedule set nightly --boot-test-timeout 1");
    lab.ok("backup schedule run nightly");
    let failed = result();
    assert!(text(&failed["message"]).contains("within 1 s"), "{failed}");
    assert_eq!(alerts(&lab), ["backup_boot_test_failed"]);

    lab.ok("backup schedule set nightly --boot-test-timeout 600");
    lab.ok("backup schedule run nightly");
    assert!(eventually(|| lab.names("vm list").len() == 2));
    let vm = lab.json("vm show web-boot-test");
    assert!(vm["nics"].as_array().is_none_or(Vec::is_empty));
    let guest = lab.cluster.hosts[0].launcher().unwrap();
    guest.gets_agent(text(&vm["id"]).parse().unwrap());
    let passed = result();
    assert_eq!(passed["passed"], true, "{passed}");
    assert!(alerts(&lab).is_empty());
}

/// Prints the figures of docs/benchmarks/backup.md.
#[test]
#[ignore = "a benchmark"]
fn figures_backup_to_started_vm() {
    const RUNS: usize = 5;
    let data = noise(1, 64 * MIB);
    for gib in [1, 100] {
        let lab = Lab::start(1);
        add_target(&lab, PASSPHRASE, 0);
        lab.ok("host overcommit dev-1 10000");
        fs::write(lab.file("root.raw"), &data).unwrap();
        lab.ok("vm create web --image root.raw");
        lab.ok(&format!("volume resize web-disk0 --size {gib}G"));
        let backup = text(&lab.json("backup create web")["name"]).to_owned();
        let (mut started, mut read) = (Vec::new(), Vec::new());
        for _ in 0..RUNS {
            let began = Instant::now();
            lab.ok(&format!(
                "backup restore {backup} --name copy --instant --start"
            ));
            started.push(began.elapsed());
            assert!(guest_reads(&lab, disk_of(&lab, "copy", 0), 0, 4096) == data[..4096]);
            read.push(began.elapsed());
            lab.ok("vm power-off copy");
            lab.ok("vm delete copy --volumes --purge");
            assert!(eventually(|| lab.names("volume list") == ["web-disk0"]));
        }
        let median = |mut times: Vec<Duration>| {
            times.sort();
            times[RUNS / 2]
        };
        let (started, read) = (median(started), median(read));
        println!("{gib} GiB: started after {started:.2?}, first read after {read:.2?}");
    }
}

#[test]
fn an_attached_disk_delays_no_backup_and_another_cluster_cannot_delete_its_source() {
    let (lab, other) = (Lab::start(1), Lab::start(1));
    let (_, backup) = backed_up_web(&lab);
    let id = text(&lab.json(&format!("backup show {backup}"))["id"]).to_owned();
    fs::create_dir_all(other.file(REPOSITORY).parent().unwrap()).unwrap();
    std::os::unix::fs::symlink(lab.file(REPOSITORY), other.file(REPOSITORY)).unwrap();
    add_target(&other, PASSPHRASE, 0);
    let _never_repaired = damage_a_chunk(&lab);
    lab.ok("vm create rescue --memory 64M --disk-size 8M --start");
    lab.ok(&format!("backup attach {backup} --vm rescue"));
    assert!(eventually(|| alerts(&lab) == ["backup_damaged"]));

    let own = lab.json("backup create rescue");
    assert_eq!(own["disks"].as_array().unwrap().len(), 1);
    assert!(!is_copied(&lab, disk_of(&lab, "rescue", 1).1));
    let name = text(&own["name"]);
    lab.ok(&format!("backup restore {name} --name copy --start"));

    let delete = format!("backup delete {id} --purge");
    other.prints(1, &delete, "another cluster restores it");
    lab.ok("vm disk detach rescue web-disk0-backup");
    let locks = lab.file(REPOSITORY).join("locks");
    assert!(eventually(|| files_below(&locks).is_empty()));
    other.ok("backup target rescan vault");
    other.ok(&delete);
}
