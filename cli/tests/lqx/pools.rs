//! Block pools. The daemon is real; storage engines and VM processes are simulated.

use std::fs;
use std::path::PathBuf;

use hostd_testing::eventually;

use crate::lab::Lab;

const KEY: &str = "AQAAAAAAAAAAABAAdGVzdHRlc3R0ZXN0dGVzdA==";

fn id(lab: &Lab, noun: &str, name: &str) -> String {
    lab.json(&format!("{noun} show {name}"))["id"]
        .as_str()
        .unwrap()
        .to_owned()
}

fn directory(lab: &Lab, pool: &str) -> PathBuf {
    lab.file("cluster/exports").join(id(lab, "pool", pool))
}

fn start() -> Lab {
    let lab = Lab::start(2);
    fs::write(lab.file("key"), KEY).unwrap();
    fs::write(lab.file("disk.raw"), vec![7; 1 << 20]).unwrap();
    lab.ok("pool create rbd --ceph mon.invalid/vms --user lqx --secret-file key");
    lab.ok("vm create web --image disk.raw --local --host dev-1");
    lab.ok("vm start web");
    lab.ok("vm stop web");
    lab
}

#[test]
fn a_volume_and_its_uefi_variables_move_through_every_type_of_pool() {
    let lab = start();
    lab.prints(0, "pool disks dev-2", "XFS");
    lab.prints(
        1,
        "pool create fast --lvm dev-1 --disk sim-3",
        "--erase sim-3",
    );
    assert!(eventually(|| lab.names("pool list") == ["rbd"]));
    lab.ok("pool create fast --lvm dev-1 --disk sim-3 --erase sim-3");
    lab.ok("pool create nas --nfs nas.invalid:/vms");
    lab.ok("pool create san --iscsi san.invalid/iqn.test --user lqx --secret-file key --state-pool nas");
    lab.prints(1, "pool delete nas", "state pool");
    assert!(!lab.json("pool list").to_string().contains(KEY));

    let local = lab.file("cluster/dev-1/data");
    let variables = local.join(format!("firmware/{}.vars", id(&lab, "vm", "web")));
    fs::write(&variables, "boot order").unwrap();
    lab.ok("volume move web-disk0 --pool fast");
    lab.prints(1, "vm move web --to dev-2", "`dev-2` has no LVM pool");
    lab.ok("volume move web-disk0 --pool rbd");
    assert!(!variables.exists());
    lab.ok("volume move web-disk0 --pool san");
    lab.prints(
        1,
        "vm snapshot create web first",
        "does not support snapshots",
    );
    lab.prints(1, "pool import-lun san 1 twice", "no unused LUN 1");
    lab.ok("volume move web-disk0 --pool nas");
    lab.ok("volume move web-disk0 --pool rbd");
    lab.ok("volume move web-disk0 --local");
    let disk = local.join(format!("volumes/{}.raw", id(&lab, "volume", "web-disk0")));
    assert!(fs::read(disk).unwrap() == vec![7; 1 << 20]);
    assert_eq!(fs::read(variables).unwrap(), b"boot order");
    // This succeeds only once the VM's definition has left the pool too.
    let definitions = directory(&lab, "rbd").join("definitions");
    assert!(eventually(
        || !definitions.exists() || fs::remove_dir(&definitions).is_ok()
    ));
    for pool in ["fast", "rbd", "san"] {
        assert_eq!(fs::read_dir(directory(&lab, pool)).unwrap().count(), 0);
        lab.ok(&format!("pool delete {pool}"));
    }
}

#[test]
fn a_vm_is_created_on_the_host_of_its_lvm_pool() {
    let lab = Lab::start(2);
    lab.ok("pool create fast --lvm dev-2 --disk sim-1");
    for name in ["first", "second"] {
        let vm = lab.json(&format!("vm create {name} --disk-size 1M --pool fast"));
        assert_eq!(vm["host"], id(&lab, "host", "dev-2").as_str());
    }
}

#[test]
fn a_stopped_vm_moves_between_lvm_pools() {
    let lab = start();
    lab.ok("pool create fast --lvm dev-1 --disk sim-1");
    lab.ok("pool create other --lvm dev-2 --disk sim-1");
    lab.ok("volume move web-disk0 --pool fast");
    let disk = |pool: &str| directory(&lab, pool).join(id(&lab, "volume", "web-disk0"));
    let (fast, other) = (disk("fast"), disk("other"));
    fs::write(&other, "an unknown copy").unwrap();
    lab.prints(1, "vm move web --to dev-2", "has another copy");
    assert_eq!(fs::read(&other).unwrap(), b"an unknown copy");
    fs::remove_file(&other).unwrap();
    lab.prints(1, "vm move web --pool rbd", "not an LVM pool");

    lab.ok("vm move web --to dev-2");
    assert!(fs::read(&other).unwrap() == vec![7; 1 << 20]);
    assert!(eventually(|| !fast.exists()));
    lab.ok("vm move web --pool fast");
    assert!(fs::read(&fast).unwrap() == vec![7; 1 << 20]);
    assert!(eventually(|| !other.exists()));
    lab.ok("vm start web");
    lab.prints(0, "vm migrate web --dry-run", "go to pool other");
}

#[test]
fn native_snapshots_and_state_volumes_follow_their_vm() {
    let lab = start();
    lab.ok("volume move web-disk0 --pool rbd");
    let pool = directory(&lab, "rbd");
    let disk = |name| pool.join(id(&lab, "volume", name));
    let variables = |name, epoch| {
        pool.join(format!(
            "{0}_state{epoch}/firmware/{0}.vars",
            id(&lab, "vm", name)
        ))
    };
    fs::write(variables("web", 0), "boot order").unwrap();
    lab.ok("vm snapshot create web first");
    fs::write(disk("web-disk0"), vec![8; 1 << 20]).unwrap();
    lab.prints(1, "volume move web-disk0 --local", "snapshots");
    lab.prints(1, "volume move web-disk0 --local --dry-run", "snapshots");
    lab.ok("vm clone web copy --snapshot first");
    lab.ok("vm snapshot revert web first");
    for name in ["web-disk0", "copy-disk0"] {
        assert_eq!(fs::read(disk(name)).unwrap()[0], 7);
    }
    lab.ok("vm start web");
    lab.ok("vm migrate web");
    for path in [variables("web", 1), variables("copy", 0)] {
        assert_eq!(fs::read(path).unwrap(), b"boot order");
    }
    assert!(eventually(|| !variables("web", 0).exists()));
    lab.ok("vm snapshot delete web first");
    assert!(!disk("web-disk0").with_extension("1").exists());
}

#[test]
fn hosts_follow_a_new_nfs_address_and_report_an_outdated_copy() {
    let lab = Lab::start(1);
    let export = |server: &str| lab.file("cluster/exports").join(server);
    let copy = |from: &str, to: &str| {
        let mut cp = std::process::Command::new("cp");
        let copied = cp.arg("-a").args([export(from), export(to)]).status();
        assert!(copied.unwrap().success());
    };
    let counter = |server: &str| {
        let mut files = fs::read_dir(export(server)).unwrap().flatten();
        let file = files.find(|it| it.file_name().to_string_lossy().contains("counter"));
        file.map_or(String::new(), |it| fs::read_to_string(it.path()).unwrap())
    };
    let has_alert = || lab.ok("alerts -o json").contains("pool_lost_writes");
    fs::create_dir_all(export("old.invalid")).unwrap();
    lab.ok("pool create nas --nfs old.invalid:/vms");
    lab.ok("vm create db --memory 64M --disk-size 4M --tpm --start");
    assert!(eventually(|| !counter("old.invalid").is_empty()));
    lab.ok("vm stop db");

    copy("old.invalid", "new.invalid");
    lab.ok("pool set nas --nfs new.invalid:/vms");
    lab.ok("vm start db");
    lab.ok("volume create data --size 4M");
    let file = format!("volumes/{}.raw", id(&lab, "volume", "data"));
    let has_volume = ["old.invalid", "new.invalid"].map(|it| export(it).join(&file).exists());
    assert_eq!(has_volume, [false, true]);
    assert!(eventually(
        || counter("new.invalid") > counter("old.invalid")
    ));
    assert!(!has_alert());
    lab.ok("vm stop db");

    lab.ok("pool set nas --nfs old.invalid:/vms");
    assert!(eventually(has_alert));
    lab.ok("pool survey nas");
    assert!(eventually(|| !has_alert()));
}
