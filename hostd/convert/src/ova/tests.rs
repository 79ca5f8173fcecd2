//! OVAs as VMware, VirtualBox and `tar` write them, and invalid ones.

use std::io::Write;

use api::appliances::{Appliance, ApplianceController, ApplianceDisk, ApplianceFirmware, VmImport};
use api::units::Mib;
use api::vms::{BootDevice, Os};
use expect_test::expect;
use hostd_sys::report::chain;
use vmm::disk::content::{ImageFile, Parts};

use super::{OvaError, examine};
use crate::fixtures::{DESCRIPTION, archive, ova, vmdk_image};
use crate::unpack::tests::Folder;

fn parts(bytes: &[u8]) -> Parts {
    let mut file = tempfile::tempfile().unwrap();
    file.write_all(bytes).unwrap();
    ImageFile::new(file.into()).unwrap().parts()
}

fn look(bytes: &[u8]) -> Result<Appliance, OvaError> {
    examine(&parts(bytes), &mut |_| Ok(()))
}

#[track_caller]
fn refused(bytes: &[u8], cause: &str) {
    let error = chain(&look(bytes).unwrap_err());
    assert!(error.contains(cause), "expected `{cause}`: {error}");
}

/// In MiB.
fn sizes(disks: &[ApplianceDisk]) -> Vec<u64> {
    disks.iter().map(|disk| disk.virtual_bytes >> 20).collect()
}

fn described(from: &str, to: &str) -> Vec<u8> {
    assert!(DESCRIPTION.contains(from), "{from}");
    ova(&DESCRIPTION.replace(from, to), [b"a", b"b"])
}

#[test]
fn its_operating_system_is_told_by_several_words() {
    let told = |section: &str| {
        let usual = "<OperatingSystemSection ovf:id=\"96\" vmw:osType=\"debian10_64Guest\"><Info/></OperatingSystemSection>";
        look(&described(usual, section)).unwrap().os
    };
    let vmware = |word| {
        told(&format!(
            "<OperatingSystemSection ovf:id=\"1\" vmw:osType=\"{word}\"><Info/></OperatingSystemSection>"
        ))
    };
    assert_eq!(vmware("windows9_64Guest"), Os::Windows10);
    assert_eq!(vmware("windows11_64Guest"), Os::Windows11);
    assert_eq!(vmware("windows2019srv_64Guest"), Os::WindowsServer);
    assert_eq!(vmware("windows9Server64Guest"), Os::WindowsServer);
    assert_eq!(vmware("freebsd13_64Guest"), Os::Bsd);
    for old in ["freebsd12_64Guest", "freebsd64Guest"] {
        assert_eq!(vmware(old), Os::BsdLegacy, "{old}");
    }
    for old in [
        "rhel6_64Guest",
        "sles11Guest",
        "centos64Guest",
        "other26xLinux64Guest",
    ] {
        assert_eq!(vmware(old), Os::LinuxLegacy, "{old}");
    }
    for new in [
        "rhel7_64Guest",
        "rhel10_64Guest",
        "centos7_64Guest",
        "ubuntu64Guest",
    ] {
        assert_eq!(vmware(new), Os::Linux, "{new}");
    }
    assert_eq!(vmware("otherGuest"), Os::Generic);
    assert_eq!(told(""), Os::Generic);
    let virtualbox = "<OperatingSystemSection ovf:id=\"94\"><Info/><Description>Ubuntu_64</Description></OperatingSystemSection>";
    assert_eq!(told(virtualbox), Os::Linux);
}

#[test]
fn a_vmware_export_is_described_and_the_rest_is_reported() {
    let vm = look(&ova(DESCRIPTION, [b"a", b"b"])).unwrap();
    assert_eq!(
        (vm.name.as_str(), vm.vcpus, vm.memory),
        ("Web server", 2, Mib(3072))
    );
    assert_eq!((vm.firmware, vm.os), (ApplianceFirmware::Efi, Os::Linux));
    let networks: Vec<_> = vm.nics.iter().map(|nic| nic.network.as_str()).collect();
    assert_eq!(networks, ["VM Network", "Storage"]);
    assert_eq!((sizes(&vm.disks), vm.cdroms.len()), (vec![3, 5], 1));
    assert_eq!(
        vm.warnings,
        ["the guest loses its USB controller and the devices on it (usb0.present)"]
    );

    let vm = look(&described("vmw:value=\"efi\"", "vmw:value=\"bios\"")).unwrap();
    assert_eq!(vm.firmware, ApplianceFirmware::Bios);
    for unit in ["MegaBytes", "byte*1024*1024", "MB"] {
        let other = described("Units>byte * 2^20</", &format!("Units>{unit}</"));
        assert_eq!(look(&other).unwrap().memory, Mib(3072));
    }
}

#[test]
fn the_settings_of_an_item_are_kept_reported_or_refused() {
    let with = |before: &str, key: &str, value: &str| {
        let config = format!("<vmw:Config vmw:key='{key}' vmw:value='{value}'/>");
        described(before, &format!("{config}{before}"))
    };
    let disk = "<rasd:InstanceID>5<";
    let vm = look(&with(disk, "backing.diskMode", "independent_nonpersistent")).unwrap();
    assert!(vm.warnings[0].contains("becomes persistent") && vm.warnings[0].contains("scsi0:1"));
    refused(
        &with(disk, "backing.sharing", "sharingMultiWriter"),
        "its own copy",
    );
    let vm = look(&with(
        disk,
        "backing.uuid",
        "6000C291-0203-0405-0607-08090a0b0c0d",
    ))
    .unwrap();
    let uuids = vm.disks.iter().map(|disk| disk.details.uuid.is_some());
    assert_eq!(Vec::from_iter(uuids), [false, true]);
    let details = &vm.details;
    assert_eq!(
        (details.hardware_version, details.cores_per_socket),
        (Some(13), Some(1))
    );

    let nic = "<rasd:Connection>Storage";
    let off = format!("<rasd:AutomaticAllocation>false</rasd:AutomaticAllocation>{nic}");
    let nics = look(&described(nic, &off)).unwrap().nics;
    assert_eq!((nics[0].disconnected, nics[1].disconnected), (false, true));
    let disk = look(&described("VirtualSCSI", "lsilogicsas"))
        .unwrap()
        .disks[1]
        .details;
    assert_eq!(
        (disk.lsi, disk.unit),
        (Some(api::appliances::LsiModel::Sas), 1)
    );
}

#[test]
fn a_descriptor_can_omit_the_cpu_the_memory_and_the_disk_section() {
    let disk = item(
        17,
        1,
        "",
        &[("VirtualQuantity", "2"), ("AllocationUnits", "byte * 2^30")],
    );
    let descriptor = format!(
        "<Envelope xmlns:rasd='r'><VirtualSystem><VirtualHardwareSection>{disk}\
         </VirtualHardwareSection></VirtualSystem></Envelope>"
    );
    let vm = look(&archive(&[("a.ovf", descriptor.as_bytes())])).unwrap();
    assert_eq!(
        (vm.vcpus, vm.memory, sizes(&vm.disks)),
        (1, Mib(1024), vec![2048])
    );
    assert!(vm.warnings[0].contains("no CPU count") && vm.warnings[1].contains("no memory size"));
}

#[test]
fn an_unusable_ova_is_refused_with_the_cause() {
    let delta = "ovf:diskId=\"vmdisk2\" ovf:parentRef=\"vmdisk1\"";
    let good = ova(DESCRIPTION, [b"a", b"b"]);
    let (mut bad_checksum, two) = (good.clone(), [("a.ovf", &b"x"[..]), ("b.ovf", b"x")]);
    bad_checksum[148] = 0x80;
    for (bytes, cause) in [
        (vec![], "the file is not an OVA"),
        (vec![7; 4096], "the file is not an OVA"),
        (archive(&[("a.txt", b"x")]), "the file is not an OVA"),
        (DESCRIPTION.into(), "an OVF descriptor without its disks"),
        (b"<!DOCTYPE html><p>Not found".to_vec(), "a web page"),
        (archive(&two), "several .ovf files (a.ovf, b.ovf)"),
        (
            good[..good.len() - 4096].to_vec(),
            "the archive is truncated",
        ),
        (bad_checksum, "invalid tar header"),
        (
            described("\"web-disk2.vmdk\"", "\"../x\""),
            "is missing `../x`",
        ),
        (described("ovf:diskId=\"vmdisk2\"", delta), "a delta disk"),
        (
            described("\"file2\" ovf:format", "\"x\" ovf:format"),
            "does not define",
        ),
        (
            described("Quantity>2</", "Quantity>70000</"),
            "more than 255 vCPUs",
        ),
        (
            described("capacity=\"5\"", "capacity=\"99999999999\""),
            "a volume must have",
        ),
        (described("</Envelope>", ""), "not valid XML"),
    ] {
        refused(&bytes, cause);
    }
}

#[test]
fn the_limits_of_descriptors_and_archives_are_enforced() {
    let inserted = |text: &str| described("<References>", &format!("<References>{text}"));
    let entity = "<!DOCTYPE x [<!ENTITY a \"aaaaaaaaaa\">]><Envelope vmw";
    refused(&described("<Envelope vmw", entity), "not valid XML");
    refused(
        &inserted(&"<a/>".repeat(100_000)),
        "more than 100,000 XML nodes",
    );
    refused(&inserted(&" ".repeat(4 << 20)), "larger than 4 MiB");
    let attributes: String = (0..65).map(|n| format!(" a{n}=''")).collect();
    refused(
        &inserted(&format!("<a{attributes}/>")),
        "more than 64 attributes",
    );
    for open in [
        "<a>",
        "<a b='/>'\n>",
        "<!--</a>--><a b=\"'>\">",
        "<a><![CDATA[</a>]]>",
        "<a><?x </a>?>",
    ] {
        let deep = open.repeat(9_000) + &"</a>".repeat(9_000);
        refused(&inserted(&deep), "more than 64 levels deep");
    }
    assert!(look(&inserted(&"<a><b x='/'/></a>".repeat(1_000))).is_ok());
    refused(
        &archive(&vec![("a", &b"x"[..]); 4097]),
        "more than 4096 entries",
    );
    refused(
        &archive(&[(&"a".repeat(1025), b"x")]),
        "longer than 1024 bytes",
    );
    refused(
        &archive(&[(&"a".repeat(9 << 20), b"x")]),
        "more than 8 MiB of headers",
    );

    let setting = |n| {
        format!(
            "<vmw:Config vmw:key='{}{n}' vmw:value='1'/>",
            "x".repeat(150)
        )
    };
    let many: String = (0..100).map(setting).collect();
    let vm = look(&described("<vmw:Config", &format!("{many}<vmw:Config"))).unwrap();
    assert_eq!(vm.warnings.len(), api::appliances::WARNINGS_MAX);
    assert!(vm.warnings[31].ends_with("more warnings are not shown"));
}

/// A folder with `web.ovf` and its disks, which start with `a` and `b`.
fn export(descriptor: &str) -> Folder {
    let folder = Folder::new();
    folder.write("web.ovf", descriptor.as_bytes());
    folder.write("web-disk1.vmdk", &vmdk_image(3 << 20, b"a"));
    folder.write("web-disk2.vmdk", &vmdk_image(5 << 20, b"b"));
    folder
}

/// Imports `out` and checks that the disks of [`export`] arrive.
fn import(folder: &Folder, case: &str) -> Appliance {
    let vm = folder
        .appliance("out")
        .unwrap_or_else(|error| panic!("{case}: {error}"));
    assert_eq!(sizes(&vm.disks), [3, 5], "{case}");
    for (disk, first) in vm.disks.iter().zip(*b"ab") {
        let content = folder.part("out", disk.start, disk.virtual_bytes);
        assert_eq!(content[..2], [first, 0], "{case}");
    }
    vm
}

#[test]
fn manifests_of_all_common_tools_are_verified() {
    let with_manifest = |command: &str| {
        let folder = export(DESCRIPTION);
        folder.run(&format!(
            "({command}) > sums; mv sums web.mf; tar cf out web*"
        ));
        folder
    };
    for command in [
        "sha1sum --tag web*",
        "sha256sum -b web*",
        "sha384sum ./web*",
        "sha512sum --tag web* | sed 's/ (/(/; s/ =/=/; s/$/\\r/'",
        "sha256sum --tag web* | sed 's/SHA256/SHA2-256/'",
        "sha256sum --tag web* | iconv -t UTF-16",
        "sha256sum web*; sha1sum web*; sha1sum web.ovf | sed s/web.ovf/absent.nvram/",
    ] {
        let folder = with_manifest(command);
        assert_eq!(import(&folder, command).warnings.len(), 1, "{command}");
        folder.run("echo >> web-disk2.vmdk; tar cf out web*");
        let error = folder.appliance("out").unwrap_err().to_string();
        assert!(
            error.ends_with("`web-disk2.vmdk` has the wrong checksum"),
            "{error}"
        );
    }
    let partial = import(&with_manifest("sha1sum *.vmdk"), "partial").warnings;
    assert!(
        partial[1].ends_with("could not be verified: web.ovf"),
        "{partial:?}"
    );
    let md5 = with_manifest("md5sum --tag web*").appliance("out");
    assert!(
        md5.unwrap_err()
            .to_string()
            .contains("other than SHA-1 and SHA-2")
    );
}

#[test]
fn archive_layouts_and_compression_are_read() {
    for command in [
        "tar --format=v7 -cf out web*",
        "tar --format=pax -cf out *.vmdk ./web.ovf",
        "d=$(printf %0120d 0)/x; mkdir -p $d; mv web* $d; tar --format=gnu -cf out 0*",
        "mv web-disk1.vmdk x; ln x web-disk1.vmdk; ln -s x link; tar cf out x link web*",
        "mv web.ovf x; echo old > web.ovf; tar cf out web*; mv x web.ovf; tar rf out web.ovf",
        "echo x > ._web.ovf; mv web.ovf WEB.OVF; mv web-disk2.vmdk Web-Disk2.vmdk; tar cf out ._* [Ww]*",
        "tar -b1 -cf - web* | head -c -1024 > out",
        "tar czf out web*",
        "tar cJf out web*",
        "zip -q a.zip web*; mv a.zip out",
        "tar cf a.ova web*; zip -q a.zip a.ova; mv a.zip out",
        "gzip *.vmdk; sed -i 's/.vmdk\" /.vmdk.gz\" ovf:compression=\"gzip\" /' web.ovf; tar cf out web*",
        "gzip < web-disk1.vmdk | split -b 100 -d -a 9 - web-disk1.vmdk.; rm web-disk1.vmdk; tar czf out web*",
        "for f in *.vmdk; do qemu-img convert -O qcow2 $f x; mv x $f; done; tar cf out web*",
        "for f in *.vmdk; do qemu-img convert -O raw $f x; mv x $f; done; tar cSf out web*",
        "mv web-disk2.vmdk x; qemu-img convert -O vmdk -o subformat=monolithicFlat x web-disk2.vmdk; tar cf out web*",
        "mv web-disk1.vmdk 'Büro 1.vmdk'; sed -i 's/web-disk1/B%C3%BCro%201/' web.ovf; tar cf out web* B*",
        "sed 's/UTF-8/UTF-16/' web.ovf | iconv -t UTF-16 > x; mv x web.ovf; tar cf out web*",
    ] {
        let folder = export(DESCRIPTION);
        folder.run(command);
        import(&folder, command);
    }
}

#[test]
fn an_undeclared_code_page_is_refused_but_opens_in_a_stored_image() {
    let mut bytes = described("Web server", "Web s~rver");
    let start = look(&bytes).unwrap().disks[0].start;
    let at = bytes.windows(6).position(|it| it == b"s~rver").unwrap();
    bytes[at + 1] = 0xe9;
    refused(&bytes, "not valid UTF-8");
    let (file, mut heartbeat) = (parts(&bytes), || Ok(()));
    let mut unpacker = crate::unpack::Unpacker::new(&file, None, &mut heartbeat);
    assert!(super::open_part(&file, start, &mut unpacker).is_ok());
}

fn item(kind: u32, id: u32, attributes: &str, fields: &[(&str, &str)]) -> String {
    let field = |(name, value): &(&str, &str)| format!("<rasd:{name}>{value}</rasd:{name}>");
    let fields: String = fields.iter().map(field).collect();
    format!(
        "<Item {attributes}><rasd:InstanceID>{id}</rasd:InstanceID>\
         <rasd:ResourceType>{kind}</rasd:ResourceType>{fields}</Item>"
    )
}

/// [`DESCRIPTION`] with more hardware, and more sections in the VM and in the envelope.
fn extended(hardware: &str, system: &str, envelope: &str) -> String {
    let end = "</VirtualHardwareSection>";
    DESCRIPTION
        .replace(end, &format!("{hardware}{end}{system}"))
        .replace("</Envelope>", &format!("{envelope}</Envelope>"))
}

#[test]
fn pvscsi_addresses_and_slot_numbers_are_read() {
    let config =
        |key: &str, value: &str| format!("<vmw:Config vmw:key='{key}' vmw:value='{value}'/>");
    let in_slot = |item: String, slot: &str| {
        item.replace(
            "</Item>",
            &(config("slotInfo.pciSlotNumber", slot) + "</Item>"),
        )
    };
    let controller = item(
        6,
        20,
        "",
        &[("Address", "2"), ("ResourceSubType", "VirtualSCSI")],
    );
    let disk = |id, unit| {
        let fields = [
            ("Parent", "20"),
            ("AddressOnParent", unit),
            ("VirtualQuantity", "512"),
        ];
        item(17, id, "", &fields)
    };
    let hardware = [
        in_slot(controller, "1216"),
        disk(21, "15"),
        disk(22, "15"),
        in_slot(item(10, 23, "", &[]), "256"),
        config("scsi0.pciSlotNumber", "160"),
        config("ethernet0.pciSlotNumber", "192"),
        config("ethernet1.pciSlotNumber", "-1"),
    ];
    let vm = look(&ova(&extended(&hardware.concat(), "", ""), [b"a", b"b"])).unwrap();
    let describe = |disk: &ApplianceDisk| {
        format!(
            "{} in {}",
            disk.pvscsi.unwrap(),
            disk.controller_slot_number.unwrap()
        )
    };
    let disks: Vec<_> = vm.disks.iter().map(describe).collect();
    assert_eq!(
        disks,
        ["0:0 in 160", "0:1 in 160", "2:15 in 193", "2:0 in 193"]
    );
    let nics: Vec<_> = vm.nics.iter().map(|nic| nic.slot_number).collect();
    assert_eq!(nics, [Some(192), None, Some(256)]);
    assert!(!vm.has_sata_controller && !vm.warnings.concat().contains("pciSlotNumber"));

    let sata = extended(&item(20, 20, "", &[]), "", "").replace("VirtualSCSI", "lsilogic");
    let vm = look(&ova(&sata, [b"a", b"b"])).unwrap();
    assert!(vm.has_sata_controller && vm.disks[0].pvscsi.is_none());
}

/// Two deployment configurations, with properties.
fn with_configurations() -> String {
    let large = "ovf:configuration='other large'";
    let hardware = [
        item(3, 1, large, &[("VirtualQuantity", "8")]),
        item(3, 1, "ovf:bound='max'", &[("VirtualQuantity", "64")]),
        item(4, 2, large, &[("VirtualQuantity", "8192")]),
        item(10, 20, large, &[("Connection", "Backup")]),
        item(
            17,
            21,
            large,
            &[("HostResource", "ovf:/disk/empty"), ("Parent", "3")],
        ),
    ];
    let product = "<ProductSection ovf:class='app' ovf:instance='1'>\
        <Property ovf:key='gib' ovf:type='uint8' ovf:value='1' ovf:userConfigurable='true' \
          vmw:qualifiers='MinValue(1) MaxValue(9)'>\
          <Value ovf:value='7' ovf:configuration='large'/></Property>\
        <Property ovf:key='mode' ovf:qualifiers='ValueMap{\"a, b\",\"c\"}' ovf:password='true'/>\
        </ProductSection>";
    let envelope = "<DeploymentOptionSection><Configuration ovf:id='small'/>\
        <Configuration ovf:id='large' ovf:default='true'/></DeploymentOptionSection>\
        <DiskSection><Disk ovf:diskId='empty' ovf:capacity='${app.gib.1}' \
          ovf:capacityAllocationUnits='byte * 2^30'/></DiskSection>";
    extended(&hardware.concat(), product, envelope)
}

#[test]
fn deployment_configurations_select_hardware_and_property_defaults() {
    let summary = |vm: &Appliance| {
        let default = vm.properties[0].default.clone();
        (
            vm.vcpus,
            vm.memory.0,
            vm.nics.len(),
            sizes(&vm.disks),
            default,
        )
    };
    let vm = look(&ova(&with_configurations(), [b"a", b"b"])).unwrap();
    assert_eq!(summary(&vm), (8, 8192, 3, vec![3, 5, 7168], "7".into()));
    assert_eq!(vm.disks[2].length, 0);
    let small = vm.select(&VmImport {
        configuration: Some("small".into()),
        ..VmImport::new("a".parse().unwrap())
    });
    let small = summary(&small.unwrap());
    assert_eq!(small, (2, 3072, 2, vec![3, 5], "1".into()));
    let [size, mode] = &vm.properties[..] else {
        panic!("{:?}", vm.properties);
    };
    assert_eq!(
        (size.key.as_str(), size.min, size.max),
        ("app.gib.1", Some(1), Some(9))
    );
    assert!(size.configurable && mode.password && mode.choices == ["a, b", "c"]);

    let unmarked = with_configurations().replace("ovf:default='true'", "");
    assert_eq!(
        summary(&look(&ova(&unmarked, [b"a", b"b"])).unwrap()),
        small
    );
}

#[test]
fn vmware_identity_order_and_security_settings_are_kept() {
    let hardware = [
        item(
            6,
            30,
            "",
            &[("Address", "1"), ("ResourceSubType", "lsilogic")],
        ),
        item(10, 31, "", &[("Address", "00:50:56:AB:02:03")]),
        item(1, 32, "", &[("ResourceSubType", "vmware.vtpm")]),
        "<vmw:Config vmw:key='bootOptions.efiSecureBootEnabled' vmw:value='true'/>\
         <vmw:Config vmw:key='cpuHotAddEnabled' vmw:value='true'/>\
         <vmw:Config vmw:key='flags.vbsEnabled' vmw:value='false'/>\
         <vmw:ExtraConfig vmw:key='uuid.bios' \
           vmw:value='56 4d 00 01 02 03 04 05-06 07 08 09 0a 0b 0c 0d'/>"
            .to_owned(),
    ];
    let system = "<vmw:BootOrderSection vmw:type='disk' vmw:instanceId='4'/>\
        <AnnotationSection><Annotation>Owner: ops</Annotation></AnnotationSection>\
        <vmw:StorageSection/>";
    let descriptor = extended(&hardware.concat(), system, "")
        .replacen("Parent>3<", "Parent>30<", 1)
        .replace("capacity=\"5\"", "capacity=\"6\"");
    let vm = look(&ova(&descriptor, [b"a", b"b"])).unwrap();
    assert_eq!(
        (sizes(&vm.disks), vm.boot_order),
        (vec![6, 3], vec![BootDevice::Disk(1)])
    );
    assert_eq!(vm.disks[0].controller, Some(ApplianceController::Scsi));
    assert_eq!(vm.nics[2].mac.as_deref(), Some("00:50:56:ab:02:03"));
    assert_eq!(
        vm.uuid.unwrap().to_string(),
        "564d0001-0203-0405-0607-08090a0b0c0d"
    );
    assert!(vm.secure_boot && vm.tpm && vm.notes == "Owner: ops");
    expect![[r#"
        the guest loses its USB controller and the devices on it (usb0.present)
        hot-add is off until you set the VM's `vcpus_max` and `memory_max` (cpuHotAddEnabled)
        descriptor sections that were not imported: StorageSection"#]]
    .assert_eq(&vm.warnings.join("\n"));
}

#[test]
fn virtualbox_settings_come_from_its_machine_section() {
    let machine = "<b:Machine xmlns:b='b' uuid='{0cc19ee9-0000-4000-8000-000000000001}'><Hardware>\
        <Firmware type='EFI64'/><TrustedPlatformModule type='v2_0'/>\
        <Boot><Order position='2' device='HardDisk'/><Order position='1' device='DVD'/></Boot>\
        <Network><Adapter slot='0' MACAddress='080027000000'/>\
        <Adapter slot='1' enabled='true' MACAddress='080027ABCDEF' type='virtio'/></Network>\
        </Hardware></b:Machine>";
    let descriptor = extended("", machine, "")
        .replace("vmw:key=\"firmware\"", "")
        .replace("ovf:/disk", "/disk")
        .replace("VirtualSCSI", "VirtioSCSI");
    let vm = look(&ova(&descriptor, [b"a", b"b"])).unwrap();
    assert!(vm.firmware == ApplianceFirmware::Efi && vm.tpm && vm.uuid.is_some());
    assert_eq!(vm.boot_order, [BootDevice::Cdrom(0), BootDevice::Disk(0)]);
    let nic = (vm.nics[0].mac.as_deref(), vm.nics[0].model.as_deref());
    assert_eq!(nic, (Some("08:00:27:ab:cd:ef"), Some("virtio")));
    assert_eq!(
        vm.disks[0].controller,
        Some(ApplianceController::VirtioScsi)
    );
}

#[test]
fn each_vm_of_a_collection_can_be_selected() {
    let (start, end) = (
        DESCRIPTION.find("<VirtualSystem "),
        DESCRIPTION.find("</Envelope>"),
    );
    let system = &DESCRIPTION[start.unwrap()..end.unwrap()];
    let collection = |systems: &str| {
        let shared = "<ProductSection><Property ovf:key='dns'/></ProductSection>";
        let all = format!("<VirtualSystemCollection>{shared}{systems}</VirtualSystemCollection>");
        look(&described(system, &all)).unwrap()
    };
    let mut request = VmImport::new("a".parse().unwrap());
    assert_eq!(
        collection(system).select(&request).unwrap().properties[0].key,
        "dns"
    );
    let two = collection(&(system.to_owned() + &system.replace("3072", "512")));
    expect!["choose one of the OVA's VMs: Web server, Web server (2)"]
        .assert_eq(&two.select(&request).unwrap_err().to_string());
    request.source_vm = Some("Web server (2)".into());
    assert_eq!(two.select(&request).unwrap().memory, Mib(512));
}

#[test]
fn a_bundled_iso_is_found_and_other_files_are_reported() {
    let drive = item(15, 40, "", &[("HostResource", "ovf:/file/iso")]);
    let file = "<References><File ovf:id='iso' ovf:href='web.iso.gz'/></References>";
    let folder = export(&extended(&drive, "", file));
    folder.run("echo disc | gzip > web.iso.gz; touch web.nvram web.cert web.txt; tar cf out web*");
    let vm = import(&folder, "iso");
    let iso = vm.cdroms[1].iso.as_ref().unwrap();
    assert_eq!(folder.part("out", iso.start, iso.size_bytes), b"disc\n");
    expect![[r#"
        the guest loses its USB controller and the devices on it (usb0.present)
        the OVA has no manifest, so its integrity could not be verified
        the OVA is signed, but the signature was not verified
        the firmware settings (NVRAM), such as UEFI boot entries and keys, were not imported
        files that were not imported: web.txt"#]]
    .assert_eq(&vm.warnings.join("\n"));
}

mod fuzz {
    use super::*;
    use crate::unpack::tests::fuzz::{mutate, run};

    #[test]
    fn fuzz_ova() {
        let whole = ova(DESCRIPTION, [b"a", b"b"]);
        run(|next| look(&mutate(&whole, next)).is_ok());
    }

    /// Mutates whole tokens, so that most descriptors stay well-formed and reach the OVF parser.
    #[test]
    fn fuzz_ovf() {
        const VALUES: [&str; 12] = [
            "",
            "0",
            "-1",
            "3",
            "17",
            "ü",
            "${app.gib.1}",
            "large",
            "ovf:/file/file1",
            "byte * 2^64",
            "18446744073709551615",
            "ValueMap{",
        ];
        let (descriptor, disk) = (with_configurations(), vmdk_image(1 << 20, b"x"));
        let tokens: Vec<_> = descriptor.split_inclusive(['<', '>', '"', '\'']).collect();
        run(|next| {
            let mut mutated: Vec<String> = tokens.iter().map(|it| (*it).to_owned()).collect();
            for _ in 0..=next(3) {
                let at = next(tokens.len());
                let delimiter = tokens[at].chars().last().unwrap();
                mutated[at] = match next(4) {
                    0 => tokens[next(tokens.len())].to_owned(),
                    _ if delimiter == '>' || tokens[at].contains('=') => continue,
                    _ => format!("{}{delimiter}", VALUES[next(VALUES.len())]),
                };
            }
            let descriptor = mutated.concat();
            let files = [
                ("web.ovf", descriptor.as_bytes()),
                ("web-disk1.vmdk", &disk),
                ("web-disk2.vmdk", &disk),
            ];
            look(&archive(&files)).is_ok()
        });
    }
}
