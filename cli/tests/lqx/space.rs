//! Space checks, and operations on running VMs and VMs with snapshots. The daemons and the disk
//! files are real; `qemu-io` writes to them in place of a guest.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use hostd_testing::eventually;

use crate::lab::Lab;

const MIB: usize = 1 << 20;

/// The sorted files in a `volumes` directory below the cluster's directory.
fn files(lab: &Lab, storage: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(lab.file(&format!("cluster/{storage}/volumes"))).unwrap();
    let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
    paths.sort();
    paths
}

/// Fills one MiB of the newest overlay on a host, and of the disk's expected contents.
fn write(lab: &Lab, host: &str, expected: &mut [u8], mib: usize, byte: u8) {
    let mut overlays = files(lab, &format!("{host}/data")).into_iter();
    let head = overlays.rfind(|path| path.extension().is_some_and(|it| it == "qcow2"));
    let image = serde_json::json!({
        "driver": "qcow2", "backing": null,
        "file": {"driver": "file", "filename": head.unwrap(), "locking": "off"},
    });
    let output = Command::new("qemu-io")
        .args(["-c", &format!("write -P {byte} {mib}M 1M")])
        .arg(format!("json:{image}"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    expected[mib * MIB..][..MIB].fill(byte);
}

#[track_caller]
fn assert_holds(lab: &Lab, volume: &str, expected: &[u8]) {
    lab.ok(&format!("volume export {volume} out.raw"));
    let found = fs::read(lab.file("out.raw")).unwrap();
    fs::remove_file(lab.file("out.raw")).unwrap();
    let sample = |data: &[u8]| Vec::from_iter(data.iter().step_by(MIB).copied());
    assert!(
        found == expected,
        "{:?}",
        (sample(&found), sample(expected))
    );
}

/// `web` on `dev-2`, with snapshot `first` and a disk of 2 MiB.
fn lab_with_snapshot() -> (Lab, Vec<u8>) {
    let (lab, contents) = (Lab::start(2), vec![1; 2 * MIB]);
    fs::write(lab.file("disk.raw"), &contents).unwrap();
    lab.ok("vm create web --image disk.raw --host dev-2");
    lab.ok("vm snapshot create web first");
    (lab, contents)
}

fn snapshots(lab: &Lab) -> Vec<String> {
    lab.names("vm snapshot list web")
}

#[test]
fn a_disk_with_snapshots_is_grown_cloned_and_reverted_while_its_vm_runs() {
    let (lab, mut contents) = lab_with_snapshot();
    lab.ok("pool create nas --nfs 127.0.0.1:/vms");
    lab.ok("volume resize web-disk0 --size 4M");
    contents.resize(4 * MIB, 0);
    let reverted = contents.clone();
    lab.ok("vm snapshot create web second");
    write(&lab, "dev-2", &mut contents, 3, 2);
    lab.ok("vm start web");

    lab.ok("vm clone web copy --pool nas");
    assert_eq!(snapshots(&lab), ["first", "second"]);
    assert_holds(&lab, "copy-disk0", &contents);
    assert!(lab.json("volume show copy-disk0")["pool"].is_string());

    lab.ok("vm snapshot revert web first");
    assert!(eventually(|| lab.json("vm show web")["phase"] == "running"));
    lab.ok("vm stop web --no-force");
    assert_holds(&lab, "web-disk0", &reverted);
    lab.ok("vm delete web --volumes --purge");
    assert!(eventually(|| files(&lab, "dev-2/data").is_empty()));
}

#[test]
fn a_revert_and_a_restore_in_place_are_undone() {
    let (lab, reverted) = lab_with_snapshot();
    let add = "backup target add vault --nfs 127.0.0.1:/backups --passphrase-stdin";
    lab.spawn(add).input("a long passphrase\n").exits(0);
    let backup = lab.json("backup create web")["id"].clone();
    let mut latest = reverted.clone();
    write(&lab, "dev-2", &mut latest, 1, 2);
    lab.prints(1, "vm undo web", "no undo point");

    lab.ok("vm start web");
    lab.prints(0, "vm snapshot revert web first", "`lqx vm undo web`");
    lab.prints(0, "vm snapshot list web", "undo point");
    lab.ok("vm power-off web");
    assert_holds(&lab, "web-disk0", &reverted);
    lab.ok("vm snapshot delete web first");
    lab.ok("vm undo web");
    assert_holds(&lab, "web-disk0", &latest);

    let disks = lab.json("vm show web")["disks"].clone();
    let restore = format!("backup restore {} --in-place", backup.as_str().unwrap());
    lab.prints(
        0,
        &format!("{restore} --delete-replaced"),
        "`lqx vm undo web`",
    );
    assert_holds(&lab, "web-disk0", &reverted);
    assert_eq!(lab.names("volume list"), ["web-disk0"]);
    lab.prints(0, "vm undo web --no-undo --dry-run", "would be deleted");
    lab.ok("vm undo web");
    let volume = &disks[0]["volume"];
    assert_eq!(&lab.json("vm show web")["disks"][0]["volume"], volume);
    assert_holds(&lab, volume.as_str().unwrap(), &latest);
}

#[test]
fn a_stopped_vm_moves_with_its_snapshots_and_is_deleted_with_them() {
    let (lab, mut contents) = lab_with_snapshot();
    write(&lab, "dev-2", &mut contents.clone(), 0, 2);
    lab.ok("vm snapshot create web abandoned");
    lab.ok("vm snapshot revert web first");
    lab.ok("volume resize web-disk0 --size 4M");
    contents.resize(4 * MIB, 0);
    lab.ok("vm snapshot create web second");
    write(&lab, "dev-2", &mut contents, 2, 3);

    lab.prints(0, "vm move web --to dev-1", "moved to dev-1");
    assert!(eventually(|| files(&lab, "dev-2/data").is_empty()));
    assert_holds(&lab, "web-disk0", &contents);
    lab.ok("vm delete web --purge");
    assert!(eventually(|| files(&lab, "dev-1/data").len() == 1));
    assert_holds(&lab, "web-disk0", &contents);
}

#[test]
#[ignore = "full tier: restarts a host many times"]
fn operations_end_cleanly_when_the_host_restarts_during_them() {
    for delay_ms in [0, 15, 60] {
        let (mut lab, mut contents) = lab_with_snapshot();
        let interrupt = |lab: &mut Lab, line: &str| {
            lab.ok(&format!("{line} --no-wait"));
            std::thread::sleep(std::time::Duration::from_millis(delay_ms));
            let restart = lab.cluster.hosts[1].restart();
            lab.runtime.block_on(restart).unwrap();
            let api = lab.cluster.client(0).unwrap();
            let is_idle = async || {
                // A write succeeds only once the cluster has a leader again.
                (api.host_overcommit_set("dev-1", &Default::default()).await).ok()?;
                let tasks = api.task_list(None).await.ok()?.items;
                Some((tasks.iter()).all(|task| task.phase != api::tasks::TaskPhase::Running))
            };
            assert!(eventually(|| lab.runtime.block_on(is_idle()) == Some(true)));
        };
        interrupt(&mut lab, "volume resize web-disk0 --size 4M");
        contents.resize(4 * MIB, 0);
        lab.ok("vm snapshot create web second");
        write(&lab, "dev-2", &mut contents, 3, 2);
        lab.ok("vm start web");
        interrupt(&mut lab, "vm clone web copy");
        assert_holds(&lab, "copy-disk0", &contents);
        assert!(eventually(|| snapshots(&lab) == ["first", "second"]));
        lab.ok("vm delete copy --volumes --purge");

        assert!(eventually(|| lab.json("vm show web")["phase"] == "running"));
        lab.ok("vm stop web");
        lab.ok("vm snapshot create web third");
        interrupt(&mut lab, "vm move web --to dev-1");
        let (owner, other) = match lab.names("vm list --host dev-1").is_empty() {
            true => ("dev-2/data", "dev-1/data"),
            false => ("dev-1/data", "dev-2/data"),
        };
        assert!(eventually(|| files(&lab, other).is_empty()));
        assert_holds(&lab, "web-disk0", &contents);
        interrupt(&mut lab, "vm delete web --purge");
        assert!(lab.names("vm list").is_empty());
        assert!(eventually(|| files(&lab, owner).len() == 1));
        assert_holds(&lab, "web-disk0", &contents);
    }
}

#[test]
fn a_disk_goes_where_it_fits_and_thin_storage_takes_more_than_its_capacity() {
    let lab = Lab::start(2);
    let storage = |field: &str| {
        let all = lab.json("usage storage");
        let mut all = all.as_array().unwrap().iter();
        all.find(|it| it["name"] == "dev-2")?[field].as_u64()
    };
    assert!(eventually(|| {
        let all = lab.json("usage storage").to_string();
        all.matches("available_bytes").count() == 2
    }));
    let size = storage("total_bytes").unwrap() / MIB as u64 + 1;
    let create = format!("vm create web --disk-size {size}M");
    lab.prints(1, &create, "iB available, but");
    lab.prints(1, "host overcommit dev-2 50", "100 to 10000");
    lab.ok("host overcommit dev-2 300%");
    lab.ok(&create);
    assert_eq!(lab.names("vm list --host dev-2"), ["web"]);
    assert_eq!(storage("provisioned_bytes"), Some(size * MIB as u64));
    lab.prints(0, "usage storage", "300 %");
    lab.prints(1, "vm move web --to dev-1", "iB available, but");
    assert!(eventually(|| {
        lab.json("vm show web")["storage"]["used_bytes"].is_u64()
    }));
}

#[test]
fn a_running_vm_in_a_block_pool_is_grown_and_cloned_into_other_storage() {
    let (lab, mut contents) = (Lab::start(1), vec![1; 2 * MIB]);
    fs::write(lab.file("disk.raw"), &contents).unwrap();
    fs::write(lab.file("key"), format!("AQ{}==", "A".repeat(36))).unwrap();
    lab.ok("pool create rbd --ceph mon.invalid/vms --user lqx --secret-file key");
    lab.ok("vm create web --image disk.raw --pool rbd --start");
    lab.ok("vm snapshot create web small");
    lab.ok("volume resize web-disk0 --size 4M");
    contents.resize(4 * MIB, 0);
    lab.ok("vm clone web old --snapshot small --local");
    assert_holds(&lab, "old-disk0", &contents);
    lab.ok("vm clone web new --local");
    assert_holds(&lab, "new-disk0", &contents);
    assert!(eventually(|| snapshots(&lab) == ["small"]));

    lab.ok("vm snapshot create new layered");
    write(&lab, "dev-1", &mut contents, 3, 2);
    lab.ok("vm clone new back --pool rbd");
    assert_holds(&lab, "back-disk0", &contents);
}
