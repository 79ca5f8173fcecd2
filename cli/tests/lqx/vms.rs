//! Creating, finding, showing and deleting VMs.

use std::fs;

use serde_json::json;

use crate::lab::{Lab, repository};

const NONE: [&str; 0] = [];

/// An empty 8 MiB qcow2 (version 2) image: header, refcount table, refcount block and L1 table.
fn qcow2() -> Vec<u8> {
    const CLUSTER: usize = 1 << 16;
    let mut image = vec![0; 4 * CLUSTER];
    let mut put = |at: usize, bytes: &[u8]| image[at..][..bytes.len()].copy_from_slice(bytes);
    put(0, b"QFI\xfb\0\0\0\x02");
    put(20, &16_u32.to_be_bytes());
    put(24, &(8_u64 << 20).to_be_bytes());
    put(36, &1_u32.to_be_bytes());
    put(40, &(3 * CLUSTER).to_be_bytes());
    put(48, &CLUSTER.to_be_bytes());
    put(56, &1_u32.to_be_bytes());
    put(CLUSTER, &(2 * CLUSTER).to_be_bytes());
    put(2 * CLUSTER, &[0, 1].repeat(4));
    image
}

pub fn lab_with_media(hosts: usize) -> Lab {
    let lab = Lab::start(hosts);
    fs::write(lab.file("debian.iso"), vec![7; 1 << 16]).unwrap();
    fs::write(lab.file("debian.qcow2"), qcow2()).unwrap();
    lab
}

#[test]
fn the_commands_of_the_first_vm_page_work() {
    let lab = lab_with_media(3);
    let page = fs::read_to_string(repository().join("docs/first-vm.md")).unwrap();
    let blocks = page
        .split("```")
        .filter_map(|block| block.strip_prefix("console generated\n"));
    let mut created = 0;
    let lines = blocks.flat_map(str::lines);
    for line in lines.filter_map(|line| line.strip_prefix("$ ")) {
        // A volume needs its full size free, which the test machine may not have.
        lab.ok(&line.strip_prefix("lqx ").unwrap().replace(" 20G", " 20M"));
        if let Some(arguments) = line.strip_prefix("lqx vm create ") {
            let name = arguments.split(' ').next().unwrap();
            let vm = lab.json(&format!("vm show {name}"));
            let disk = lab.json(&format!("volume show {name}-disk0"));
            assert_eq!(vm["phase"], "running");
            assert_eq!(vm["disks"][0]["volume"], disk["id"]);
            assert_eq!(disk["size"], 20);
            assert_eq!(disk["from_image"].is_string(), line.contains("--image"));
            assert_eq!(
                vm["cdroms"][0]["image"].is_string(),
                line.contains("--cdrom")
            );
            created += 1;
        }
    }
    assert_eq!(created, 2);
    assert_eq!(lab.names("vm list"), NONE);
    assert_eq!(lab.names("volume list"), NONE);
}

#[test]
fn names_are_kept_as_typed_found_in_any_case_and_shown_instead_of_ids() {
    let lab = lab_with_media(1);
    lab.ok("network add 'VM Network' --uplink eth0");
    for name in ["DC01", "Web Server 01", "Büro-PC"] {
        lab.ok(&format!("vm create '{name}' --memory 1.5G --disk-size '1 GiB' --network 'vm network' --cdrom ./debian.iso --start"));
        let shown = lab.ok(&format!("vm show '{}'", name.to_uppercase()));
        for part in [
            &format!("{name}-disk0, 1 GiB"),
            "1.5 GiB",
            "VM Network",
            "debian.iso",
            "dev-1",
        ] {
            assert!(shown.contains(part), "{part}");
        }
    }
    lab.prints(2, "vm create other --memory 1,5G", "ambiguous");
    lab.spawn("vm create dc01").exits(1);

    lab.ok("vm rename dc01 'DC 02'");
    lab.ok("vm set 'dc 02' --tag Prod,old --notes 'two\nlines' --max-downtime 50ms");
    let vm = lab.json("vm set 'dc 02' --tag prod --tag AD --untag OLD");
    assert_eq!(vm["tags"], json!(["Prod", "AD"]));
    assert_eq!(vm["notes"], "two\nlines");
    assert_eq!(vm["migration_downtime_ms"], 50);
    assert_eq!(lab.names("vm ls --tag PROD"), ["DC 02"]);

    for (line, expected) in [
        ("vm ls", "dev-1"),
        ("volume ls", "DC 02"),
        ("volume show dc01-disk0", "local on dev-1"),
        ("network show 'vm network'", "Büro-PC"),
        ("image show Debian.ISO", "64 KiB"),
        ("vm disk list büro-pc", "Büro-PC-disk0"),
        ("vm nic list büro-pc", "VM Network"),
        ("task list", "Web Server 01"),
        ("host show dev-1", "eth0"),
        ("host list", "leader"),
        ("status", "3 of 3 running"),
        ("cluster show", "1 of 1 up"),
        ("metrics", "# TYPE"),
    ] {
        lab.prints(0, line, expected);
    }
    lab.ok("image download debian.iso copy.iso");
    assert_eq!(
        fs::read(lab.file("copy.iso")).unwrap(),
        fs::read(lab.file("debian.iso")).unwrap()
    );
}

#[test]
fn a_failed_create_leaves_nothing_and_delete_removes_only_writable_disks() {
    let lab = lab_with_media(1);
    lab.prints(1, "vm create a --cdrom debian.iso --network typo", "typo");
    lab.prints(2, "vm create a --disk-size 20", "needs a unit");
    lab.prints(1, "vm create a --disk 20G", "--disk-size");
    lab.prints(1, "vm create a --cdrom typo.iso", "nor a local file");
    assert_eq!(lab.names("image list"), NONE);
    lab.prints(
        1,
        "vm create a --image debian.qcow2 --disk-size 4M",
        "8 MiB",
    );
    lab.spawn("vm create a --disk-size 4M --boot-order nic3")
        .exits(1);
    assert_eq!(lab.names("vm list"), NONE);
    assert_eq!(lab.names("volume list"), NONE);
    fs::write(lab.file("debian.qcow2"), [qcow2(), vec![0; 512]].concat()).unwrap();
    lab.prints(
        1,
        "vm create a --image ./debian.qcow2",
        "differs from the file",
    );
    fs::remove_file(lab.file("debian.qcow2")).unwrap();

    lab.ok("volume create tools --from-image debian.qcow2");
    lab.ok("vm create a --disk-size 4M --boot-order disk0");
    lab.prints(0, "vm rm a", "volume a-disk0 kept");
    assert_eq!(lab.json("audit --action vm_delete")[0]["object"], "a");
    lab.ok("vm create a --image debian.qcow2 --disk tools:ro --start");
    lab.spawn("vm delete a --volumes").exits(1);
    assert_eq!(lab.names("volume list"), ["a-disk0", "a-disk1", "tools"]);
    lab.ok("vm kill a");
    lab.ok("vm delete a --volumes");
    assert_eq!(lab.names("volume list"), ["a-disk0", "tools"]);
}

#[test]
fn boot_order_and_secure_boot_change_independently() {
    let lab = Lab::start(1);
    lab.ok("vm create web --disk-size 1M --cdrom '' --secure-boot --boot-order disk0");
    let boot = |line| lab.json(line)["boot"]["firmware"].clone();
    let reordered = boot("vm set web --boot-order cdrom0,disk0");
    assert_eq!(reordered["order"], json!([{"cdrom": 0}, {"disk": 0}]));
    assert_eq!(reordered["secure_boot"], true);
    let unlocked = boot("vm set web --secure-boot no");
    assert_eq!(unlocked["order"], reordered["order"]);
    assert_ne!(unlocked["secure_boot"], true);
}

#[test]
fn a_stop_says_when_it_had_to_power_off() {
    let lab = lab_with_media(1);
    lab.ok("vm create web --memory 256M --cdrom debian.iso --start");
    assert!(!lab.ok("vm stop web").contains("powered off"));
    lab.prints(0, "vm show web", "power-off");

    lab.ok("vm start web");
    lab.cluster.hosts[0].launcher().unwrap().deaf(true);
    lab.prints(0, "vm reboot web --force-after 1", "was powered off");
    lab.prints(0, "vm stop web --force-after 1", "was powered off");
}
