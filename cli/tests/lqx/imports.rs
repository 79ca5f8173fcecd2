//! Imports from local files, through the real daemon and converter code.

use std::fs;

use hostd_fake::{DESCRIPTION, ova, vmdk_image};
use hostd_testing::eventually;
use serde_json::json;

use crate::lab::Lab;

/// [`DESCRIPTION`] as a BIOS VM with an identity, an ISO image, an empty disk and properties.
fn appliance() -> String {
    let hardware = "<Item><ResourceType>15</ResourceType><HostResource>ovf:/file/iso</HostResource></Item>\
        <Item><ResourceType>17</ResourceType><HostResource>ovf:/disk/empty</HostResource></Item>\
        <vmw:Config vmw:key='uuid' vmw:value='564d0001-0203-0405-0607-08090a0b0c0d'/>\
        </VirtualHardwareSection><ProductSection>\
        <Property ovf:key='port' ovf:type='uint16' ovf:userConfigurable='true'/>\
        <Property ovf:key='pw' ovf:value='hunter2' ovf:password='true'/></ProductSection>";
    let files = "<References><File ovf:id='iso' ovf:href='tools.iso'/></References>\
        <DiskSection><Disk ovf:diskId='empty' ovf:capacity='2097152'/></DiskSection></Envelope>";
    let mac = "<rasd:Address>00:50:56:01:02:03</rasd:Address><rasd:Connection>VM Network";
    DESCRIPTION
        .replace("VirtualSCSI", "lsilogic")
        .replace("\"efi\"", "\"bios\"")
        .replace("</VirtualHardwareSection>", hardware)
        .replace("</Envelope>", files)
        .replace("<rasd:Connection>VM Network", mac)
}

#[test]
fn an_ovf_export_is_previewed_and_imported_with_its_identity_and_iso() {
    let lab = Lab::start(1);
    fs::write(lab.file("web.ovf"), appliance()).unwrap();
    fs::write(lab.file("web-disk1.vmdk"), vmdk_image(3 << 20, b"a")).unwrap();
    fs::write(lab.file("web-disk2.vmdk"), vmdk_image(5 << 20, b"b")).unwrap();
    fs::write(lab.file("tools.iso"), [9; 8192]).unwrap();
    lab.ok("network create lan --subnet 10.9.0.0/24");
    let import = |name: &str| format!("vm import web.ovf {name} --network lan --memory 64M");

    let preview = format!("{} --dry-run", import("web"));
    assert!(!lab.ok(&preview).contains("anti-spoofing is on"));
    lab.prints(
        0,
        &format!("{preview} --anti-spoofing on"),
        "anti-spoofing is on",
    );
    assert_eq!(lab.json(&preview)["disk_sizes"], json!([3, 5, 2]));
    assert!(lab.names("vm list").is_empty() && lab.names("volume list").is_empty());
    let invalid = format!("{preview} --property port=70000");
    lab.prints(1, &invalid, "`port` must be an integer from 0 to 65535");
    assert!(
        !lab.json("image show web.ovf")
            .to_string()
            .contains("hunter2")
    );

    let vm = &lab.json(&format!("{} --property port=80", import("web")))["vm"];
    assert_eq!(
        (&vm["firmware"], &vm["disks"][0]["bus"]),
        (&json!("bios"), &json!("lsi"))
    );
    assert_eq!(vm["nics"][0]["mac"], "00:50:56:01:02:03");
    assert_eq!(vm["uuid"], "564d0001-0203-0405-0607-08090a0b0c0d");
    assert_eq!(vm["has_ovf_environment"], true);
    assert_eq!(
        vm["cdroms"][1]["image"],
        lab.json("image show web-cd1")["id"]
    );
    lab.ok("image download web-cd1 copy.iso");
    assert_eq!(fs::read(lab.file("copy.iso")).unwrap(), [9; 8192]);

    lab.prints(
        0,
        &import("twin"),
        "NIC 0: MAC address 00:50:56:01:02:03 is replaced",
    );
    assert_eq!(lab.names("image list"), ["web-cd1", "web.ovf"]);
}

#[test]
fn a_failed_import_leaves_nothing_that_blocks_a_retry() {
    let lab = Lab::start(1);
    // Without a manifest, a damaged grain is found only during conversion.
    let mut damaged = vmdk_image(5 << 20, b"b");
    let grain = damaged.len() - 512;
    damaged[grain..].fill(1);
    fs::write(lab.file("web.ovf"), DESCRIPTION).unwrap();
    fs::write(lab.file("web-disk1.vmdk"), vmdk_image(3 << 20, b"a")).unwrap();
    fs::write(lab.file("web-disk2.vmdk"), damaged).unwrap();
    lab.prints(1, "vm import web.ovf web", "the import was rolled back");
    assert!(lab.names("vm list").is_empty());

    fs::write(lab.file("[fixed] web.ova"), ova(DESCRIPTION, [b"a", b"b"])).unwrap();
    lab.ok("vm import '[fixed] web.ova' web");
    assert!(eventually(
        || lab.names("volume list") == ["web-disk0", "web-disk1"]
    ));
}

#[test]
fn disks_are_recognized_by_content() {
    let lab = Lab::start(1);
    let descriptor = "# Disk DescriptorFile\ncreateType=\"vmfs\"\nRW 4096 VMFS \"a-flat.vmdk\"\n";
    fs::write(lab.file("a.vmdk"), descriptor).unwrap();
    fs::write(lab.file("a-flat.vmdk"), vec![1; 2 << 20]).unwrap();
    let mut gzip = std::process::Command::new("gzip");
    assert!(
        gzip.arg("-k")
            .arg(lab.file("a-flat.vmdk"))
            .status()
            .unwrap()
            .success()
    );
    for (arguments, format, virtual_bytes) in [
        ("a.vmdk", "vmdk", json!(2 << 20)),
        ("a-flat.vmdk", "raw", json!(null)),
        ("a-flat.vmdk.gz", "archive", json!(2 << 20)),
        (
            "a-flat.vmdk.gz --format raw --name bytes",
            "raw",
            json!(null),
        ),
    ] {
        let image = lab.json(&format!("image upload {arguments}"));
        assert_eq!(
            (&image["format"], &image["virtual_bytes"]),
            (&json!(format), &virtual_bytes)
        );
    }
    lab.ok("vm create unpacked --image a-flat.vmdk.gz");
}

#[test]
fn an_import_goes_into_the_chosen_pool() {
    let lab = Lab::start(1);
    fs::write(lab.file("web.ovf"), appliance()).unwrap();
    fs::write(lab.file("web-disk1.vmdk"), vmdk_image(3 << 20, b"a")).unwrap();
    fs::write(lab.file("web-disk2.vmdk"), vmdk_image(5 << 20, b"b")).unwrap();
    fs::write(lab.file("tools.iso"), [9; 8192]).unwrap();
    lab.ok("network create lan --subnet 10.9.0.0/24");
    lab.ok("pool create nas --nfs 127.0.0.1:/vms");
    lab.ok("pool create fast --lvm dev-1 --disk sim-3 --erase sim-3");
    for pool in ["nas", "fast"] {
        let options = "--network lan --memory 64M --property port=80";
        lab.ok(&format!("vm import web.ovf {pool} --pool {pool} {options}"));
        assert_eq!(lab.json(&format!("pool show {pool}"))["volumes"], 3);
        lab.ok(&format!("volume export {pool}-disk1 {pool}.raw"));
        assert_eq!(fs::read(lab.file(&format!("{pool}.raw"))).unwrap()[0], b'b');
    }
}
