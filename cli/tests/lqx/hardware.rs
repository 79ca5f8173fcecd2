//! Machine types, time zones, VMware's devices, and changes that can be undone.

use std::fs;

use hostd_fake::{DESCRIPTION, ova};
use serde_json::{Value, json};

use crate::lab::Lab;

/// The part of a VM that its guest sees.
fn hardware(lab: &Lab, vm: &str) -> Value {
    let vm = lab.json(&format!("vm show {vm}"));
    let fields = [
        "machine",
        "boot",
        "disks",
        "nics",
        "pci_devices",
        "slot_numbers",
    ];
    fields.iter().map(|name| vm[name].clone()).collect()
}

/// Runs a command, and then the one that it prints to undo it.
#[track_caller]
fn assert_undone(lab: &Lab, vm: &str, line: &str) {
    let before = hardware(lab, vm);
    let output = lab.ok(line);
    assert_ne!(hardware(lab, vm), before, "{line}");
    let mut lines = output.lines();
    lab.ok(lines
        .find_map(|it| it.strip_prefix("To undo: lqx "))
        .unwrap());
    assert_eq!(hardware(lab, vm), before, "{output}");
}

#[test]
fn a_new_vm_has_the_latest_machine_and_each_change_can_be_undone() {
    let lab = Lab::start(1);
    lab.ok("network create lan --subnet 10.9.0.0/24");
    lab.ok("volume create root --size 8M");
    lab.ok("volume create data --size 8M");
    let (name, mac) = ("'File Server'", "02:00:00:00:00:01");
    let create = format!(
        "vm create {name} --memory 64M --disk root,scsi=1:2 --disk data,queues=4 \
         --network lan,{mac},model=vmxnet3,queues=2 --time-zone"
    );
    let unknown = "unknown time zone `Europe/Atlantis`";
    lab.prints(1, &format!("{create} Europe/Atlantis"), unknown);
    lab.ok(&format!("{create} Asia/Tokyo"));
    let vm = lab.json(&format!("vm show {name}"));
    assert_eq!(
        json!([vm["machine"], vm["usb_tablet"], vm["rtc_offset_seconds"]]),
        json!(["q35-lqx-5", true, 9 * 3600])
    );
    lab.ok(&format!(
        "vm set {name} --slot-number nic0=192 --time-zone -03:30"
    ));
    let shown = lab.ok(&format!("vm show {name}"));
    for expected in ["UTC-03:30", "pvscsi, scsi=1:2", "slot number 192"] {
        assert!(shown.contains(expected), "{expected}: {shown}");
    }
    for line in [
        format!("vm disk set-bus {name} root sata"),
        format!("vm disk set-bus {name} root pvscsi --scsi 0:5"),
        format!("vm disk set-bus {name} data nvme"),
        format!("vm nic set-model {name} {mac} e1000e"),
        format!("vm upgrade-machine {name} --to q35-lqx-1"),
    ] {
        assert_undone(&lab, name, &line);
    }

    lab.ok("vm create old --machine q35-lqx-1 --os bsd_legacy --memory 64M --disk-size 8M --network lan --start");
    lab.prints(0, "vm upgrade-machine old", "q35-lqx-5 at its next boot");
    lab.prints(
        1,
        "vm disk set-bus old old-disk0 virtio",
        "stop the VM first",
    );
    let vm = lab.json("vm show old");
    assert_eq!(
        json!([vm["machine"], vm["disks"][0]["bus"], vm["nics"][0]["model"]]),
        json!(["q35-lqx-1", "sata", "e1000e"])
    );
    lab.ok("vm reboot old");
    assert_eq!(lab.json("vm show old")["machine"], "q35-lqx-5");
}

#[test]
fn an_import_keeps_vmware_devices_and_so_does_an_export() {
    let lab = Lab::start(1);
    lab.ok("network create lan --subnet 10.9.0.0/24");
    let slots = "<vmw:ExtraConfig vmw:key='ethernet0.pciSlotNumber' vmw:value='192'/>\
        <vmw:ExtraConfig vmw:key='ethernet1.pciSlotNumber' vmw:value='1184'/>\
        <vmw:ExtraConfig vmw:key='scsi0.pciSlotNumber' vmw:value='160'/></VirtualHardwareSection>";
    let linux = DESCRIPTION.replace("</VirtualHardwareSection>", slots);
    let windows = DESCRIPTION.replace("debian10_64Guest", "windows2019srv_64Guest");
    let lsi = windows.replace("VirtualSCSI", "lsilogicsas");
    for (file, descriptor) in [
        ("linux.ova", linux),
        ("windows.ova", windows),
        ("lsi.ova", lsi),
    ] {
        fs::write(lab.file(file), ova(&descriptor, [b"a", b"b"])).unwrap();
    }
    let devices = |vm: &Value| {
        let disks = vm["disks"].as_array().unwrap().iter();
        let disks: Vec<_> = disks
            .map(|it| json!([it["bus"], it["scsi_address"]["target"]]))
            .collect();
        json!([
            vm["machine"],
            disks,
            vm["nics"][1]["model"],
            vm["slot_numbers"]
        ])
    };
    let expected = json!([
        "q35-lqx-5", [["pvscsi", 0], ["pvscsi", 1]], "vmxnet3",
        {"nic0": 192, "nic1": 161, "pvscsi0": 160},
    ]);
    let web = lab.json("vm import linux.ova web --network lan --memory 64M --firmware bios");
    assert_eq!(devices(&web["vm"]), expected);
    lab.ok("vm export web again.ova");
    let again = lab.json("vm import again.ova again --network lan --dry-run");
    assert_eq!(devices(&again["vm"]), expected);
    // Other importers sort disks by address, which must not change the boot disk.
    lab.ok("vm disk set-bus web web-disk0 pvscsi --scsi 0:5");
    lab.ok("vm export web swapped.ova");
    let swapped = lab.json("vm import swapped.ova again --network lan --dry-run");
    let order = &swapped["vm"]["boot"]["firmware"]["order"];
    assert_eq!(*order, json!([{"disk": 0}]));
    assert_eq!(
        devices(&swapped["vm"])[1],
        json!([["pvscsi", 5], ["pvscsi", 1]])
    );

    let uefi = lab.json("vm import windows.ova dc --network lan --memory 64M --dry-run");
    assert_eq!(
        devices(&uefi["vm"])[1],
        json!([["pvscsi", 0], ["pvscsi", 1]])
    );
    let warnings = uefi["warnings"].to_string();
    assert!(!warnings.contains("time zone"), "{warnings}");
    let import = |zone: &str, file: &str, status| {
        let line = format!("vm import {file} dc --memory 64M --dry-run");
        let environment = [("TZ".to_owned(), zone.to_owned())];
        let stdin = std::process::Stdio::null();
        lab.spawn_with(&line, stdin, &environment).exits(status)
    };
    let tokyo = import("Asia/Tokyo", "windows.ova", 0);
    assert!(tokyo.contains("Asia/Tokyo") && tokyo.contains("UTC+09:00"));
    assert!(!import("Asia/Tokyo", "linux.ova", 0).contains("UTC+09:00"));
    assert!(import("JST-9", "windows.ova", 1).contains("needs a time zone"));
    let lsi = lab.json("vm import lsi.ova dc --memory 64M --time-zone +2 --bus sata --dry-run");
    assert_eq!(lsi["vm"]["rtc_offset_seconds"], 7200);
    let warnings = lsi["warnings"].to_string();
    assert!(
        warnings.contains("disk 1 moves from SCSI to SATA"),
        "{warnings}"
    );
    assert!(warnings.contains("AHCI driver") && !warnings.contains("time zone"));

    // A second export often has the name of the first.
    let repeat = "vm import linux.ova next --network lan --memory 64M --dry-run";
    lab.ok(repeat);
    fs::write(lab.file("linux.ova"), ova(DESCRIPTION, [b"c", b"d"])).unwrap();
    lab.prints(1, repeat, "differs from the file");
}

#[test]
fn nesting_and_the_sector_size_are_imported_exported_and_set() {
    let lab = Lab::start(1);
    lab.ok("network create lan --subnet 10.9.0.0/24");
    let vbs = "<vmw:Config vmw:key='nestedHVEnabled' vmw:value='false'/>\
        <vmw:Config vmw:key='flags.vbsEnabled' vmw:value='true'/></VirtualHardwareSection>";
    let descriptor = DESCRIPTION.replace("</VirtualHardwareSection>", vbs);
    fs::write(lab.file("vbs.ova"), ova(&descriptor, [b"a", b"b"])).unwrap();
    let settings = |vm: &Value| {
        json!([
            vm["nested_virtualization"],
            vm["disks"][0]["physical_sector_size"]
        ])
    };
    let web = lab.json("vm import vbs.ova web --network lan --memory 64M");
    assert_eq!(settings(&web["vm"]), json!([true, 512]));
    let warnings = web["warnings"].to_string();
    assert!(
        warnings.contains("in another order") && !warnings.contains("vbs"),
        "{warnings}"
    );
    let windows = lab.json("vm import vbs.ova win --network lan --os windows11 --dry-run");
    let is_slow = |reply: &Value| reply["warnings"].to_string().contains("memory integrity");
    assert!(is_slow(&windows) && !is_slow(&web));
    lab.ok("vm export web again.ova");
    let again = lab.json("vm import again.ova again --network lan --dry-run");
    assert_eq!(settings(&again["vm"]), json!([true, 512]));

    let change = "vm disk set-bus web web-disk0 nvme --physical-sector-size";
    assert_undone(&lab, "web", &format!("{change} 4096"));
    lab.prints(1, &format!("{change} 8192"), "512 or 4096");
    lab.ok("vm set web --nested-virtualization no");
    assert_eq!(settings(&lab.json("vm show web")), json!([null, 512]));

    lab.ok("volume create data --size 8M");
    lab.ok("vm create new --memory 64M --nested-virtualization yes --disk data,physical_sector_size=512 --start");
    lab.prints(0, "vm show new", "Nested virtualization");
    lab.prints(0, "vm show new", "physical_sector_size=512");
    lab.prints(
        1,
        "vm set new --nested-virtualization no",
        "stop the VM first",
    );
}

#[test]
fn an_export_and_import_keep_the_order_of_disks_and_the_boot_order() {
    let lab = Lab::start(1);
    lab.ok("network create lan --uplink eth0 --no-wait");
    for (size, name) in (1..).zip(["a", "b", "c"]) {
        lab.ok(&format!("volume create {name} --size {size}M"));
    }
    lab.ok("vm create web --memory 64M --disk a --disk b --disk c --network lan");
    lab.ok("vm disk set-bus web b pvscsi");
    lab.ok("vm disk set-bus web c nvme");
    lab.ok("vm set web --boot-order disk1,nic0,disk2");
    lab.ok("vm export web web.ova");
    lab.ok("vm import web.ova copy --network lan");
    assert_eq!(
        lab.json("vm show copy")["boot"],
        lab.json("vm show web")["boot"]
    );
    let size = |disk| lab.json(&format!("volume show copy-disk{disk}"))["size"].clone();
    assert_eq!([0, 1, 2].map(size), [1, 2, 3]);
}

#[test]
fn a_running_vm_stores_settings_for_its_next_start_and_loses_its_original_devices() {
    let lab = Lab::start(1);
    let mac = "02:00:00:00:00:01";
    lab.ok("network create lan --subnet 10.9.0.0/24");
    lab.ok(&format!(
        "vm create web --memory 64M --disk-size 8M --network lan,{mac} --start"
    ));
    let hint = "stop the VM first; --next-start";
    lab.prints(1, "vm set web --boot-order disk0", hint);
    lab.prints(
        0,
        "vm set web --vcpus 2 --next-start",
        "vCPUs: 1 -> 2 (requested by admin)",
    );
    lab.prints(
        0,
        "vm set web --memory 128M --next-start",
        "Memory: 64 MiB -> 128 MiB",
    );
    lab.ok("vm discard-pending web");
    let before = hardware(&lab, "web");
    lab.prints(
        0,
        "vm set web --boot-order disk0 --next-start",
        "order: none -> disk web-disk0",
    );
    lab.ok("vm set web --secure-boot yes --next-start");
    lab.ok("vm disk set-bus web web-disk0 nvme --next-start");
    lab.ok(&format!("vm nic set-model web {mac} e1000e --next-start"));
    lab.prints(0, "vm show web", "Disk web-disk0: Bus: virtio -> nvme");
    assert_eq!(hardware(&lab, "web"), before);

    lab.ok("vm reboot web");
    let vm = lab.json("vm show web");
    assert_eq!(
        vm["boot"]["firmware"],
        json!({"order": [{"disk": 0}], "secure_boot": true})
    );
    assert_eq!(
        json!([
            vm["vcpus"],
            vm["disks"][0]["bus"],
            vm["nics"][0]["model"],
            vm["pending"]
        ]),
        json!([1, "nvme", "e1000e", null])
    );
    lab.ok("vm disk remove web web-disk0");
    lab.ok(&format!("vm nic remove web {mac}"));
    let vm = lab.json("vm show web");
    assert_eq!(
        json!([vm["phase"], vm["disks"], vm["nics"]]),
        json!(["running", [], []])
    );
}

#[test]
fn clearing_a_setting_undoes_it() {
    let lab = Lab::start(1);
    lab.ok("network create lan --subnet 10.9.0.0/24");
    lab.ok("vm create db --memory 64M");
    lab.ok("vm create web --memory 64M --network lan");
    let shown = || {
        let mut vm = lab.json("vm show web");
        vm["revision"].take();
        vm
    };
    let before = shown();
    let settings = "hotplug-slots=6 io-threads=2 huge-pages=2M host-cpus=0 affinity=a zone=c \
        anti-affinity=b notes=n tag=t start-after=db slot-number=nic0=192 watchdog=restart \
        time-zone=+01:00 boot-order=nic0";
    lab.ok(&format!("vm set web --{}", settings.replace(' ', " --")));
    assert_ne!(shown(), before);
    let names = Vec::from_iter(settings.split(' ').filter_map(|it| it.split('=').next()));
    lab.ok(&format!("vm set web --clear {}", names.join(",")));
    assert_eq!(shown(), before);
}

#[test]
fn growing_a_sata_disk_in_use_asks_for_a_restart() {
    let lab = Lab::start(1);
    lab.ok("vm create old --os linux_legacy --memory 64M --disk-size 8M");
    lab.ok("vm create new --memory 64M --disk-size 8M --start");
    let asks = |volume: &str, size: &str| {
        let mut resize = lab.spawn(&format!("volume resize {volume} --size {size}"));
        resize.exits(0).contains("restart the VM")
    };
    assert!(!asks("old-disk0", "16M") && !asks("new-disk0", "16M"));
    lab.ok("vm start old");
    assert!(asks("old-disk0", "24M"));
    lab.ok("vm suspend old");
    let volume = lab.json("volume show old-disk0");
    assert_eq!(volume["resize_needs_restart"], true);
}

#[test]
fn lsi_disks_are_shown_with_their_controllers_and_exported_with_distinct_numbers() {
    let lab = Lab::start(1);
    lab.ok("volume create a --size 1M");
    lab.ok("volume create b --size 1M");
    lab.ok("vm create web --memory 64M --disk a,bus=lsi-sas,scsi=0:0 --disk b,bus=lsi,scsi=0:9");
    lab.ok("vm set web --slot-number lsi-sas0=160");
    let shown = lab.ok("vm show web");
    for expected in ["lsi-sas, scsi=0:0", "lsi, scsi=0:9", "slot number 160"] {
        assert!(shown.contains(expected), "{shown}");
    }
    lab.ok("vm export web web.ova");
    let archive = fs::read(lab.file("web.ova")).unwrap();
    let archive = String::from_utf8_lossy(&archive);
    for (name, subtype) in [
        ("controller 0", ">lsilogicsas<"),
        ("controller 1", ">lsilogic<"),
    ] {
        let item = archive.split("<Item>").find(|it| it.contains(subtype));
        assert!(item.is_some_and(|it| it.contains(name)), "{item:?}");
    }
    assert_undone(&lab, "web", "vm disk set-bus web a pvscsi --scsi 2:40");
}
