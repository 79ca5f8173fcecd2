//! The recovery points, keys and encrypted VMs of each release since 0.4.0 keep their contents.
//! See `compat/README.md`.

use std::fs;
use std::path::Path;
use std::process::Command;

use api::sites::RecoveryPoint;
use api::vms::Vm;
use hostd_testing::eventually;
use serde_json::from_value;

use crate::lab::{Lab, repository};

const RELEASES: [&str; 3] = ["28494fb5", "e9225f4b", "b61f664f"];
const MIB: usize = 1 << 20;

pub fn unpack(release: &str, name: &str, to: &Path) {
    fs::create_dir_all(to).unwrap();
    let archive = repository().join("compat").join(release).join(name);
    let mut tar = Command::new("tar");
    tar.arg("-xzf").arg(archive).current_dir(to);
    assert!(tar.status().unwrap().success());
}

/// Boots a recorded cluster, after `prepare` has changed the directory of its host.
pub fn boot(release: &str, archive: &str, prepare: impl FnOnce(&Path)) -> Lab {
    let dir = tempfile::tempdir().unwrap();
    unpack(release, archive, dir.path());
    prepare(&dir.path().join("cluster/dev-1"));
    let lab = Lab::start_in(dir, 1);
    let host = &lab.cluster.hosts[0];
    assert!(eventually(|| host.has_reported_boot().unwrap()));
    lab
}

/// A recorded disk after `writes` steps. Each step wrote to another MiB, and the third also zeroed
/// the data of the first.
fn disk_after(writes: u8) -> Vec<u8> {
    let mut disk = vec![0; 4 * MIB];
    for step in (1..=writes).skip(usize::from(writes == 3)) {
        disk[usize::from(step) * MIB + 512..][..4096].fill(step);
    }
    disk
}

/// Checks the disk, UEFI variables and TPM state of a running VM.
#[track_caller]
pub fn assert_holds(lab: &Lab, name: &str, writes: u8, encrypted: bool) -> Vm {
    let vm: Vm = from_value(lab.json(&format!("vm show {name}"))).unwrap();
    let (host, volume) = (&lab.cluster.hosts[0], vm.disks[0].volume);
    let shown = lab.json(&format!("volume show {volume}"));
    assert_eq!(shown["encrypted"] == true, encrypted, "{name}");
    let (guest, mut found) = (host.launcher().unwrap(), vec![0xff; MIB]);
    for (index, expected) in disk_after(writes).chunks(MIB).enumerate() {
        let offset = (index * MIB) as u64;
        guest.read(vm.id, volume, offset, &mut found).unwrap();
        assert!(found == expected, "{name} differs at {index} MiB");
    }
    let firmware = lab.runtime.block_on(host.firmware(vm.id)).unwrap();
    assert_eq!(firmware.uefi_variables.unwrap(), b"_FVH".repeat(256));
    assert!(firmware.tpm_state.unwrap().ends_with(b"recorded TPM state"));
    vm
}

#[test]
fn a_released_site_restores_every_point_and_fails_over_to_its_standbys() {
    RELEASES.into_iter().for_each(restore_points_and_fail_over);
}

fn restore_points_and_fail_over(release: &str) {
    let lab = boot(release, "site.tar.gz", |_| {});
    let vms = [("plain", false), ("secret", true)];
    for (vm, encrypted) in vms {
        let points: Vec<RecoveryPoint> =
            from_value(lab.json(&format!("site points {vm}"))).unwrap();
        assert_eq!(points.len(), 3);
        for (point, writes) in points.iter().rev().zip(1..) {
            let name = format!("{vm}-{writes}");
            lab.ok(&format!(
                "backup restore {} --name {name} --start",
                point.id
            ));
            assert_holds(&lab, &name, writes, encrypted);
        }
    }
    lab.ok("recovery failover main --yes");
    for (vm, encrypted) in vms {
        assert_holds(&lab, vm, 3, encrypted);
    }
}

#[test]
fn a_released_key_file_unlocks_a_suspended_vm_and_its_snapshot() {
    RELEASES.into_iter().for_each(unlock_with_key_file);
}

fn unlock_with_key_file(release: &str) {
    let lab = boot(release, "site.tar.gz", |host| {
        fs::remove_dir_all(host.join("state/keys")).unwrap()
    });
    lab.prints(1, "encryption export lost.keys", "no reachable host has");
    lab.ok("encryption import cluster.keys");
    lab.ok("vm start sleeper");
    let vm = assert_holds(&lab, "sleeper", 3, true);
    let launcher = lab.cluster.hosts[0].launcher().unwrap();
    assert!(launcher.has_decrypted_state(vm.id));

    lab.ok("vm stop sleeper");
    lab.ok("vm snapshot revert sleeper first");
    lab.ok("vm start sleeper");
    assert_holds(&lab, "sleeper", 1, true);

    lab.ok("encryption export again.keys");
    let text = |name| fs::read_to_string(lab.file(name)).unwrap();
    assert_eq!(text("again.keys"), text("cluster.keys"));
}

#[test]
fn released_backups_of_an_encrypted_vm_restore_under_another_key() {
    RELEASES.into_iter().for_each(restore_encrypted_backups);
}

fn restore_encrypted_backups(release: &str) {
    let lab = Lab::start(1);
    unpack(
        release,
        "backups.tar.gz",
        &lab.file("cluster/exports/backups"),
    );
    lab.spawn("backup target create old --nfs nas.invalid:/encrypted --passphrase-stdin")
        .input("compatibility fixture\n")
        .exits(0);
    crate::backups::encryption::set_up_encryption(&lab);
    let backups = lab.json("backup list");
    for writes in 1..=3 {
        let name = format!("step-{writes}");
        let mut backups = backups.as_array().unwrap().iter();
        let backup = backups.find(|it| it["notes"] == name).unwrap();
        let id = backup["id"].as_str().unwrap();
        lab.ok(&format!("backup restore {id} --name {name} --start"));
        assert_holds(&lab, &name, writes, true);
    }
}
