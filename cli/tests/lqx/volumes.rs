//! Volume moves. The daemon and the files are real; VM processes and NFS mounts are simulated.

use std::fs;
use std::path::PathBuf;

use hostd_testing::eventually;

use crate::lab::Lab;

#[test]
fn a_volume_moves_between_pools_with_its_snapshot_and_uefi_variables() {
    let lab = Lab::start(1);
    let id = |what: &str| lab.json(what)["id"].as_str().unwrap().to_owned();
    let content = vec![7; 1 << 20];
    fs::write(lab.file("disk.raw"), &content).unwrap();
    lab.ok("vm create web --image disk.raw");
    lab.ok("vm snapshot create web first");
    let [one, two] = ["one", "two"].map(|name| {
        lab.ok(&format!("pool create {name} --nfs nas.invalid:/{name}"));
        lab.file("cluster/exports")
            .join(id(&format!("pool show {name}")))
    });
    let pools = [lab.file("cluster/dev-1/data"), one, two];
    let found = |file: &str| Vec::from_iter((0..3).filter(|at| pools[*at].join(file).exists()));
    let (volume, vm) = (id("volume show web-disk0"), id("vm show web"));
    let files = [
        format!("volumes/{volume}.raw"),
        format!("volumes/{volume}.1.qcow2"),
        format!("firmware/{vm}.vars"),
    ];
    let locations = || files.each_ref().map(|file| found(file));

    lab.prints(0, "volume accept web-disk0", "nothing to accept");
    lab.prints(2, "volume move web-disk0", "--pool");
    lab.prints(1, "volume move web-disk0 --local", "already");
    lab.prints(1, "volume move web-disk0 --cancel", "no move");
    lab.prints(0, "volume move web-disk0 --pool one --dry-run", "can move");
    assert_eq!(found(&files[0]), [0]);
    lab.ok("vm start web");
    lab.prints(0, "volume move web-disk0 --pool one", "moved to");
    assert_eq!(locations(), [[1]; 3]);
    lab.ok("vm clone web copy");
    lab.ok("vm stop web");
    for (flag, at) in [("--pool two", 2), ("--local", 0)] {
        lab.prints(0, &format!("volume move web-disk0 {flag}"), "moved to");
        assert_eq!(locations(), [[at]; 3]);
        assert!(fs::read(pools[at].join(&files[0])).unwrap() == content);
    }
    lab.ok("vm snapshot revert web first");
    lab.ok("vm start web");
}

#[test]
fn a_pool_shows_the_vm_state_that_a_detached_disk_left_in_it() {
    let lab = Lab::start(1);
    lab.ok("pool create old --nfs nas.invalid:/old");
    lab.ok("volume create root --size 8M --pool old");
    lab.ok("vm create web --memory 64M --disk root --start");
    assert!(!lab.ok("pool show old").contains("VM state"));
    lab.ok("volume create other --size 8M --local");
    lab.ok("vm power-off web");
    lab.ok("vm disk add web other");
    lab.ok("vm disk remove web root");
    lab.prints(0, "pool show old", "1 VM whose first disk is elsewhere");
}

/// Boots the VM `web` from volume `a` in pool `one` and `b` in `two`, and marks its variables.
/// Returns their path in each pool.
fn vm_in_two_pools(lab: &Lab) -> [PathBuf; 2] {
    let id = |what: &str| lab.json(what)["id"].as_str().unwrap().to_owned();
    let pools = [("one", "a"), ("two", "b")].map(|(pool, volume)| {
        lab.ok(&format!("pool create {pool} --nfs nas.invalid:/{pool}"));
        lab.ok(&format!("volume create {volume} --size 1M --pool {pool}"));
        id(&format!("pool show {pool}"))
    });
    lab.ok("vm create web --memory 64M --disk a --disk b --start");
    lab.ok("vm power-off web");
    let vm = id("vm show web");
    let paths = pools.map(|pool| lab.file(&format!("cluster/exports/{pool}/firmware/{vm}.vars")));
    fs::write(&paths[0], "marked").unwrap();
    paths
}

#[test]
fn uefi_variables_survive_a_change_of_the_first_disk() {
    let lab = Lab::start(1);
    let [one, two] = vm_in_two_pools(&lab);
    lab.ok("vm disk remove web a");
    lab.ok("vm disk add web a");
    lab.ok("vm start web");
    lab.ok("vm power-off web");
    assert!(!two.exists());
    lab.ok("vm clone web copy");
    let copy = lab.json("vm show copy");
    let copied = two.with_file_name(format!("{}.vars", copy["id"].as_str().unwrap()));
    assert_eq!(fs::read(copied).unwrap(), b"marked");
    lab.ok("volume move b --pool one");
    assert_eq!(fs::read(&one).unwrap(), b"marked");
    lab.ok("volume move b --pool two");
    assert_eq!(fs::read(&two).unwrap(), b"marked");
    lab.ok("vm disk remove web b");
    lab.ok("vm delete web --purge");
    assert!(!one.exists() && !two.exists());
}

#[test]
fn a_second_firmware_state_is_reported_and_kept_until_it_is_abandoned() {
    let lab = Lab::start(1);
    let paths = vm_in_two_pools(&lab);
    let contents = || paths.each_ref().map(|it| fs::read_to_string(it).unwrap());
    let has_alert = || lab.ok("alerts").contains("but has others in pool");
    fs::write(&paths[1], "original").unwrap();
    lab.prints(1, "volume move a --pool two", "other UEFI variables");
    // A change of the pool's contents has it listed sooner.
    lab.ok("volume create c --size 1M --pool two");
    assert!(eventually(has_alert));
    lab.prints(1, "vm firmware-state web --local", "were found");
    lab.ok("vm firmware-state web --pool two");
    lab.prints(1, "volume move a --pool one", "other UEFI variables");
    assert_eq!(contents(), ["marked", "original"]);
    lab.ok("vm firmware-state web --pool two --abandon-others");
    assert!(!has_alert());
    lab.ok("volume move a --pool one");
    assert_eq!(fs::read(&paths[0]).unwrap(), b"original");
}
