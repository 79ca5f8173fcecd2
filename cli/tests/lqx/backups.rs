//! VM backups. Daemons, volume files and repositories are real; guests and NFS are simulated.

mod configuration;
mod copies;
pub mod encryption;
mod files;
mod instant;
mod limits;
mod maintenance;
pub mod readers;
mod secrets;
mod sharing;

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use hostd_testing::eventually;
use serde_json::Value;

use crate::lab::Lab;

pub const PASSPHRASE: &str = "correct horse battery";
const MIB: usize = 1 << 20;
pub const REPOSITORY: &str = "cluster/exports/backups/vault";

pub fn add_target(lab: &Lab, passphrase: &str, status: i32) -> String {
    lab.spawn("backup target add vault --nfs nas.invalid:/vault --passphrase-stdin")
        .input(&format!("{passphrase}\n"))
        .exits(status)
}

/// Bytes that neither compress nor repeat.
pub fn noise(seed: u64, length: usize) -> Vec<u8> {
    hostd_testing::Random(seed).bytes(length)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

/// Creates VM `web` with a 16 MiB disk that is half full, and returns the disk's contents.
fn create_web(lab: &Lab) -> Vec<u8> {
    let mut disk = noise(1, 8 * MIB);
    disk.resize(16 * MIB, 0);
    fs::write(lab.file("root.raw"), &disk).unwrap();
    lab.ok("network create lan --subnet 10.77.0.0/24");
    lab.ok("vm create web --image root.raw --network lan --tpm --tag prod --host dev-1");
    disk
}

pub fn volume_file(lab: &Lab, vm: &str) -> PathBuf {
    let vm = lab.json(&format!("vm show {vm}"));
    let name = format!("{}.raw", text(&vm["disks"][0]["volume"]));
    let files = files_below(&lab.file("cluster")).into_iter();
    { files }.find(|path| path.ends_with(&name)).unwrap()
}

fn firmware_files(lab: &Lab, vm: &str) -> [PathBuf; 2] {
    let id = text(&lab.json(&format!("vm show {vm}"))["id"]).to_owned();
    let directory = volume_file(lab, vm)
        .parent()
        .unwrap()
        .with_file_name("firmware");
    ["vars", "tpm/state/tpm2-00.permall"].map(|name| directory.join(format!("{id}.{name}")))
}

/// The disk, the UEFI variables and the TPM state.
fn contents(lab: &Lab, vm: &str) -> [Vec<u8>; 3] {
    let [uefi, tpm] = firmware_files(lab, vm);
    [volume_file(lab, vm), uefi, tpm].map(|path| fs::read(path).unwrap())
}

pub fn files_below(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => (entries.flatten().flat_map(|it| files_below(&it.path()))).collect(),
        Err(_) => vec![path.to_owned()],
    }
}

fn alerts(lab: &Lab) -> Vec<String> {
    let alerts = lab.json("alerts list");
    let kinds = alerts
        .as_array()
        .unwrap()
        .iter()
        .map(|it| text(&it["kind"]));
    kinds
        .filter(|kind| kind.starts_with("backup"))
        .map(str::to_owned)
        .collect()
}

#[test]
fn incremental_backups_restore_in_place_as_a_new_vm_and_on_a_new_cluster() {
    let lab = Lab::start(2);
    let first_disk = create_web(&lab);
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    add_target(&lab, PASSPHRASE, 0);
    lab.ok("vm start web");
    let [uefi, tpm] = firmware_files(&lab, "web");
    let write_firmware = |seed| {
        fs::write(&uefi, noise(seed, 528 << 10)).unwrap();
        fs::write(&tpm, noise(seed + 1, 4096)).unwrap();
    };
    write_firmware(10);
    let at_first = contents(&lab, "web");
    assert!(at_first[0] == first_disk);
    let first = lab.json("backup create web");
    assert_eq!(first["stats"]["incremental"], false);

    let web = lab.json("vm show web");
    let vm = text(&web["id"]).parse().unwrap();
    let volume = text(&web["disks"][0]["volume"]).parse().unwrap();
    let guest = lab.cluster.hosts[0].launcher().unwrap();
    guest
        .write(vm, volume, 3 * MIB as u64 + 512, &noise(2, 4096))
        .unwrap();
    write_firmware(20);
    lab.ok("vm stop web");
    lab.ok("vm start web");
    let at_second = contents(&lab, "web");
    let second = lab.json("backup create web --notes upgraded");
    assert_eq!(second["stats"]["incremental"], true);
    // One chunk of the disk; the rest is the firmware state.
    let read = second["stats"]["read_bytes"].as_u64().unwrap();
    assert!((1 << 20..2 << 20).contains(&read), "{read}");
    let (first, second) = (text(&first["name"]), text(&second["name"]));

    lab.ok(&format!(
        "backup restore {second} --name copy --pool nas --host dev-2"
    ));
    assert!(contents(&lab, "copy") == at_second);
    assert_ne!(
        lab.json("vm show copy")["nics"][0]["mac"],
        web["nics"][0]["mac"]
    );

    lab.prints(
        1,
        &format!("backup restore {first} --in-place"),
        "stop the VM",
    );
    lab.ok("vm stop web");
    let replaced = volume_file(&lab, "web");
    lab.ok(&format!("backup restore {first} --in-place"));
    assert!(contents(&lab, "web") == at_first);
    assert!(fs::read(replaced).unwrap() == at_second[0]);
    lab.ok("vm start web");

    lab.prints(
        0,
        "metrics",
        "lqx_backup_last_success_timestamp_seconds{vm=\"web\"",
    );
    let shown = ["backup target list", "audit", "task list"].map(|it| lab.json(it).to_string());
    let log = fs::read_to_string(lab.file("cluster/dev-1/hostd.log")).unwrap();
    assert!(!(shown.concat() + &log).contains(PASSPHRASE));

    let new = Lab::start(1);
    fs::create_dir_all(new.file(REPOSITORY).parent().unwrap()).unwrap();
    fs::rename(lab.file(REPOSITORY), new.file(REPOSITORY)).unwrap();
    drop(lab);
    assert!(add_target(&new, "wrong horse battery", 1).contains("wrong passphrase"));
    assert!(add_target(&new, PASSPHRASE, 0).contains("backups: 2"));
    let newest = new.json("backup list --vm web")[0].clone();
    assert_eq!(newest["notes"], "upgraded");
    let restore = format!(
        "backup restore {} --name web --keep-identity",
        text(&newest["id"])
    );
    new.prints(1, &restore, "network `lan` does not exist");
    new.ok("network create office --subnet 10.78.0.0/24");
    new.ok(&format!("{restore} --map lan=office"));
    assert!(contents(&new, "web") == at_second);
    let restored = new.json("vm show web");
    for field in ["/nics/0/mac", "/uuid", "/tpm", "/tags", "/memory", "/boot"] {
        assert!(web.pointer(field).is_some(), "{field}");
        assert_eq!(restored.pointer(field), web.pointer(field), "{field}");
    }
}

/// Like an iSCSI LUN whose size is not a multiple of 1 MiB.
#[test]
fn a_disk_that_is_larger_than_its_record_is_backed_up_whole() {
    let lab = Lab::start(1);
    let mut disk = create_web(&lab);
    add_target(&lab, PASSPHRASE, 0);
    disk.extend(noise(2, 24 << 10));
    fs::write(volume_file(&lab, "web"), &disk).unwrap();
    disk.resize(17 * MIB, 0);

    let stopped = lab.json("backup create web");
    lab.ok("vm start web");
    let running = lab.json("backup create web --full");
    for (backup, name) in [(stopped, "first"), (running, "second")] {
        let id = text(&backup["id"]);
        lab.ok(&format!("backup restore {id} --name {name}"));
        assert!(fs::read(volume_file(&lab, name)).unwrap() == disk, "{name}");
    }
}

#[test]
fn a_lost_target_and_a_damaged_chunk_raise_alerts_and_harm_no_vm() {
    let lab = Lab::start(1);
    let disk = create_web(&lab);
    add_target(&lab, PASSPHRASE, 0);
    fs::rename(lab.file(REPOSITORY), lab.file("away")).unwrap();
    lab.prints(1, "backup create web", "contains no repository");
    lab.prints(0, "timeline", "Back up VM failed");
    assert_eq!(alerts(&lab), ["backup_failed"]);
    fs::rename(lab.file("away"), lab.file(REPOSITORY)).unwrap();
    let backup = text(&lab.json("backup create web")["name"]).to_owned();
    assert!(alerts(&lab).is_empty());
    lab.prints(0, "timeline --vm web", "Back up VM");

    let packs = files_below(&lab.file(REPOSITORY).join("data"));
    let pack = packs
        .iter()
        .max_by_key(|it| it.metadata().unwrap().len())
        .unwrap();
    let pack = File::options().write(true).open(pack).unwrap();
    pack.write_all_at(b"bit rot", 100_000).unwrap();
    lab.prints(1, &format!("backup restore {backup} --in-place"), "damaged");
    assert!(fs::read(volume_file(&lab, "web")).unwrap() == disk);
    assert!(eventually(|| lab.names("volume list") == ["web-disk0"]));
    assert_eq!(alerts(&lab), ["backup_damaged"]);
    assert_eq!(lab.json("alerts list")[0]["object_kind"], "backup");
    lab.prints(1, &format!("backup verify {backup}"), "damaged");

    // The next backup must not reuse the damaged chunk.
    let next = text(&lab.json("backup create web")["name"]).to_owned();
    lab.prints(0, &format!("backup verify {next}"), "is intact");
}

#[test]
fn a_backup_ends_when_it_is_cancelled_or_its_daemon_restarts() {
    let mut lab = Lab::start(1);
    create_web(&lab);
    add_target(&lab, PASSPHRASE, 0);
    // A backup waits for the volume's lock.
    let lock = File::open(volume_file(&lab, "web")).unwrap();
    lock.lock().unwrap();
    let begin = |lab: &Lab| {
        let backup = lab.json("backup create web --no-wait");
        let show = format!("backup show {}", text(&backup["id"]));
        assert!(eventually(|| lab.json(&show)["phase"] == "running"));
        text(&backup["task"]).to_owned()
    };
    let task = begin(&lab);
    lab.ok(&format!("task cancel {task}"));
    lab.prints(1, &format!("task wait {task}"), "cancelled");
    assert!(lab.names("backup list").is_empty());

    let task = begin(&lab);
    lab.runtime
        .block_on(lab.cluster.hosts[0].restart())
        .unwrap();
    lab.prints(1, &format!("task wait {task}"), "daemon restarted");
    drop(lock);
    lab.ok("backup create web");
    let mounts = lab.file("cluster/dev-1/data/backup-mounts");
    assert!(eventually(|| fs::read_dir(&mounts).unwrap().count() == 0));
}

#[test]
fn a_restore_does_not_wait_for_the_prune_of_a_lost_host() {
    let lab = Lab::start(1);
    let disk = create_web(&lab);
    add_target(&lab, PASSPHRASE, 0);
    let backup = lab.json("backup create web");
    let path = lab.file(REPOSITORY);
    let target = hostd_backup::Target::Directory(path.clone());
    let repository = hostd_backup::Repository::open(&target, PASSPHRASE, "lost").unwrap();
    // The lock of a prune is copied while it exists, and put back afterwards.
    let (locks, copies) = (path.join("locks"), std::sync::Mutex::new(Vec::new()));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while copies.lock().unwrap().is_empty() {
                repository.prune(&Default::default()).unwrap();
            }
        });
        while copies.lock().unwrap().is_empty() {
            let files = fs::read_dir(&locks).unwrap().map(|it| it.unwrap().path());
            let files = files.filter(|it| it.file_name().unwrap().len() == 64);
            let read = files.filter_map(|it| Some((fs::read(&it).ok()?, it)));
            copies.lock().unwrap().extend(read);
        }
    });
    for (bytes, path) in copies.into_inner().unwrap() {
        fs::write(path, bytes).unwrap();
    }
    for (name, option) in [("copy", ""), ("instant", " --instant")] {
        let id = text(&backup["id"]);
        lab.ok(&format!(
            "backup restore {id} --name {name} --timeout 20{option}"
        ));
        assert!(eventually(
            || fs::read(volume_file(&lab, name)).unwrap() == disk
        ));
    }
    // A backup must wait, and says why.
    let waiting = lab.spawn("backup create web");
    waiting.wait_for("waiting since");
    assert!(waiting.text().contains("locked by a prune on host"));
    lab.prints(0, "task list", "locked by a prune");
}

#[test]
#[ignore = "waits up to a minute for the schedule"]
fn a_schedule_outlives_its_leader_and_retention_frees_space() {
    let mut lab = Lab::start(3);
    fs::write(lab.file("root.raw"), noise(1, 8 * MIB)).unwrap();
    lab.ok("vm create web --image root.raw --tag prod --host dev-2");
    add_target(&lab, PASSPHRASE, 0);
    lab.ok("backup schedule create often --tags prod --every 1m --keep-last 1 --verify --paused");
    lab.ok("backup schedule run often");
    let first = lab.names("backup list");
    let disk = noise(2, 8 * MIB);
    fs::write(volume_file(&lab, "web"), &disk).unwrap();

    lab.ok("backup schedule set often --paused=no");
    // The founder leads.
    lab.runtime
        .block_on(lab.cluster.hosts[0].restart())
        .unwrap();
    let is_pruned = || !lab.json("backup target show vault")["pruned_at"].is_null();
    assert!(eventually(is_pruned) || eventually(is_pruned));
    lab.ok("backup schedule set often --paused");
    let backups = lab.json("backup list");
    assert!(!first.contains(&text(&backups[0]["name"]).to_owned()));
    assert_eq!(backups.as_array().unwrap().len(), 1, "{backups}");
    assert!(!backups[0]["verified_at"].is_null());
    let packs = files_below(&lab.file(REPOSITORY).join("data"));
    let stored: u64 = packs.iter().map(|it| it.metadata().unwrap().len()).sum();
    assert!(stored < 10 << 20, "{stored}");
    lab.ok(&format!(
        "backup restore {} --name copy",
        text(&backups[0]["id"])
    ));
    assert!(fs::read(volume_file(&lab, "copy")).unwrap() == disk);
}

#[test]
fn a_backup_notices_that_an_export_has_returned_to_an_earlier_copy() {
    let lab = Lab::start(1);
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab.ok("vm create web --memory 64M --disk-size 4M --pool nas --start");
    add_target(&lab, PASSPHRASE, 0);
    lab.ok("backup create web");
    let disk = volume_file(&lab, "web");
    let export = files_below(disk.parent().unwrap().parent().unwrap());
    // The daemon may rename a temporary file meanwhile.
    let copy = Vec::from_iter(
        export
            .iter()
            .filter_map(|it| Some((it, fs::read(it).ok()?))),
    );

    let vm: api::vms::Vm = serde_json::from_value(lab.json("vm show web")).unwrap();
    let guest = lab.cluster.hosts[0].launcher().unwrap();
    (guest.write(vm.id, vm.disks[0].volume, 0, &noise(1, 4096))).unwrap();
    lab.ok("backup create web");
    for (path, bytes) in copy {
        fs::write(path, bytes).unwrap();
    }
    lab.ok("vm power-off web");
    lab.ok("vm start web");
    let backup = lab.json("backup create web");
    lab.ok(&format!(
        "backup restore {} --name copy",
        text(&backup["id"])
    ));
    assert!(fs::read(volume_file(&lab, "copy")).unwrap() == fs::read(disk).unwrap());
}

#[test]
fn removing_a_target_leaves_its_trash_in_the_repository() {
    let lab = Lab::start(1);
    create_web(&lab);
    add_target(&lab, PASSPHRASE, 0);
    let backup = lab.json("backup create web");
    let snapshots = || files_below(&lab.file(REPOSITORY).join("snapshots")).len();
    lab.ok(&format!("backup delete {}", text(&backup["id"])));
    assert_eq!(snapshots(), 1);

    lab.ok("backup target delete vault");
    assert_eq!(snapshots(), 1);
    assert_eq!(lab.json("trash list"), serde_json::json!([]));
}
