//! Backups and restores of encrypted volumes.

use super::instant::{disk_of, guest_reads, is_copied};
use super::*;

const MARKER: &str = "a guest's secret";

/// A disk's worth of plaintext.
pub fn marked(length: usize) -> Vec<u8> {
    MARKER.repeat(length / MARKER.len()).into_bytes()
}

/// The files of a cluster that contain a part of [`marked`].
pub fn leaks(lab: &Lab) -> Vec<PathBuf> {
    let mut files = files_below(&lab.file("cluster"));
    files.retain(|path| {
        path.is_file()
            && fs::read(path).is_ok_and(|it| String::from_utf8_lossy(&it).contains(MARKER))
    });
    files
}

pub fn set_up_encryption(lab: &Lab) {
    lab.runtime
        .block_on(lab.cluster.set_up_encryption())
        .unwrap();
}

#[track_caller]
fn assert_restored(lab: &Lab, vm: &str, index: usize, expected: &[u8]) {
    let disk = disk_of(lab, vm, index);
    assert_eq!(
        lab.json(&format!("volume show {}", disk.1))["encrypted"],
        true
    );
    for (number, chunk) in expected.chunks(MIB).enumerate() {
        assert!(
            guest_reads(lab, disk, number * MIB, MIB) == chunk,
            "{vm} at {number} MiB"
        );
    }
    assert!(eventually(|| is_copied(lab, disk.1)));
}

#[test]
fn every_restore_is_encrypted_and_needs_no_key_of_the_source() {
    let lab = Lab::start(1);
    set_up_encryption(&lab);
    add_target(&lab, PASSPHRASE, 0);
    lab.ok("volume create root --size 3M --encrypted");
    lab.ok("vm create web --memory 64M --tpm --disk root --start");
    let write = |offset: usize| {
        let (vm, volume) = disk_of(&lab, "web", 0);
        let guest = lab.cluster.hosts[0].launcher().unwrap();
        guest
            .write(vm, volume, offset as u64, &marked(MIB))
            .unwrap();
    };
    write(0);
    lab.ok("backup create web");
    write(2 * MIB);
    let expected = [marked(MIB), vec![0; MIB], marked(MIB)].concat();

    // A rotation of the cluster key keeps the changed-block tracking.
    set_up_encryption(&lab);
    let backup = lab.json("backup create web");
    assert_eq!(backup["stats"]["incremental"], true);
    let id = text(&backup["id"]);
    lab.ok(&format!(
        "backup restore {id} --name copy --instant --start"
    ));
    assert_restored(&lab, "copy", 0, &expected);
    lab.ok(&format!("backup attach {id} --vm copy"));
    assert_restored(&lab, "copy", 1, &expected);
    let volume = lab.json(&format!("backup restore-disk {id} --disk root"));
    assert_eq!(volume["encrypted"], true);
    lab.ok("vm stop web");
    let stopped = lab.json("backup create web --full");
    assert_eq!(leaks(&lab).first(), None);

    let new = Lab::start(1);
    fs::create_dir_all(new.file(REPOSITORY).parent().unwrap()).unwrap();
    fs::rename(lab.file(REPOSITORY), new.file(REPOSITORY)).unwrap();
    drop(lab);
    add_target(&new, PASSPHRASE, 0);
    let restore = format!("backup restore {} --name web --start", text(&stopped["id"]));
    new.prints(1, &restore, "this cluster has no key");
    assert!(new.names("volume list").is_empty());
    set_up_encryption(&new);
    new.ok(&restore);
    assert_restored(&new, "web", 0, &expected);
    assert_eq!(leaks(&new).first(), None);
}
