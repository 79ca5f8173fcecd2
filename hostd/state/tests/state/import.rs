//! A VM made of an OVA: all of it or nothing.

use crate::common::*;
use api::FaultCode;
use api::appliances::*;
use api::ids::*;
use api::images::{ImageKind, ImagePhase};
use api::tasks::{TaskKind, TaskPhase};
use api::units::Mib;
use api::vms::{DiskBus, NicModel, Os, Vm, VmPhase};
use api::volumes::VolumePhase;
use expect_test::{Expect, expect};
use hostd_state::transitions::vms::import::Differences;
use hostd_state::{Command, Meta, Report};
use serde_json::{from_value, json};
use uuid::Uuid;

const OVA: ImageId = ImageId(Uuid::from_u128(80));

fn appliance() -> Appliance {
    let disk = |start| ApplianceDisk {
        start,
        length: 1 << 20,
        virtual_bytes: (3 << 20) + 1,
        ..Default::default()
    };
    let nic = |network: &str| ApplianceNic {
        network: network.to_owned(),
        ..Default::default()
    };
    Appliance {
        name: "Web server".into(),
        vcpus: 2,
        memory: Mib(512),
        firmware: ApplianceFirmware::Efi,
        os: Os::Linux,
        disks: vec![disk(1024), disk(2 << 20)],
        nics: vec![nic("VM Network"), nic("Storage")],
        ..Default::default()
    }
}

fn examined(appliance: Appliance) -> Command {
    Command::ImageExamined {
        image: OVA,
        appliance,
    }
}

fn world() -> World {
    let mut world = World::furnished();
    let create = world.image_create(OVA, "exported", ImageKind::Ova);
    world.ok(create);
    world
}

/// Uploads an OVA, and returns the request to import it into a pool.
pub(crate) fn import_into(world: &mut World, pool: Option<&str>) -> Command {
    let create = world.image_create(OVA, "exported", ImageKind::Ova);
    world.ok(create);
    world.ok(examined(appliance()));
    let pool = pool.map(by_name);
    import(world, VmImport { pool, ..asked() })
}

fn asked() -> VmImport {
    VmImport {
        networks: [("VM Network".to_owned(), by_name("lan"))].into(),
        ..VmImport::new(name("web"))
    }
}

fn import(world: &mut World, spec: impl Into<VmImport>) -> Command {
    Command::VmImport {
        vm: WEB,
        host: HOST,
        image: OVA,
        spec: spec.into(),
        volumes: vec![
            (VolumeId(Uuid::from_u128(81)), world.task()),
            (VolumeId(Uuid::from_u128(82)), world.task()),
        ],
        macs: vec!["52:4c:51:00:00:01".into(), "52:4c:51:00:00:02".into()],
        isos: vec![(ImageId(Uuid::from_u128(83)), world.task())],
    }
}

#[test]
fn disks_and_nics_go_by_the_operating_system_unless_the_request_says_how() {
    let buses = |described: Os, asked: VmImport| {
        let mut world = world();
        world.ok(examined(Appliance {
            os: described,
            ..appliance()
        }));
        let import = import(&mut world, asked);
        world.ok(import);
        let vm = world.vm(WEB);
        (vm.os, vm.disks[0].bus, vm.disks[1].bus)
    };
    let (virtio, nvme) = (DiskBus::Virtio, DiskBus::Nvme);
    assert_eq!(buses(Os::Linux, asked()), (Os::Linux, virtio, virtio));
    let windows = Os::Windows11;
    assert_eq!(buses(windows, asked()), (windows, nvme, nvme));
    let told = VmImport {
        os: Some(windows),
        ..asked()
    };
    assert_eq!(buses(Os::Generic, told), (windows, nvme, nvme));
    let has_drivers = VmImport {
        bus: Some(virtio),
        ..asked()
    };
    assert_eq!(buses(windows, has_drivers), (windows, virtio, virtio));

    let mut world = world();
    world.ok(raise());
    world.ok(examined(appliance()));
    let import = import(
        &mut world,
        VmImport {
            os: Some(windows),
            ..asked()
        },
    );
    world.ok(import);
    assert_eq!(world.vm(WEB).nics[0].model, NicModel::E1000e);
}

#[test]
fn nics_get_a_model_that_the_guest_has() {
    use NicModel::{E1000, E1000e, Virtio, Vmxnet3};
    for (os, source, expected) in [
        (Os::Linux, "VmxNet3", Vmxnet3),
        (Os::Windows10, "VmxNet3", Vmxnet3),
        (Os::LinuxLegacy, "VmxNet3", Vmxnet3),
        (Os::Linux, "VmxNet2", E1000e),
        (Os::Bsd, "virtio", Virtio),
        (Os::BsdLegacy, "virtio", E1000e),
        (Os::Linux, "E1000", E1000),
        (Os::Linux, "E1000E", E1000e),
    ] {
        let mut world = world();
        world.ok(raise());
        let mut described = Appliance { os, ..appliance() };
        described.nics[0].model = Some(source.to_owned());
        described.nics[0].slot_number = Some(192);
        described.disks[1].pvscsi = "0:1".parse().ok();
        let examined = examined(described);
        let meta = hostd_state::Meta::host(world.at);
        world.state.understood(&meta, &examined).unwrap();
        world.ok(examined);
        let import = import(&mut world, asked());
        world.ok(import);
        let vm = world.vm(WEB);
        assert_eq!(vm.nics[0].model, expected, "{os:?} {source}");
        assert_eq!(vm.disks[0].bus, os.disk_bus());
        let is_new = [
            vm.has_usb_tablet(),
            vm.disks[1].bus == DiskBus::Pvscsi,
            vm.slot_numbers.get("nic0") == Some(&192),
        ];
        assert_eq!(is_new, [true; 3]);
    }
}

#[test]
fn a_uefi_boot_disk_stays_on_pvscsi_once_all_hosts_have_the_driver() {
    for (level, expected) in [(4, DiskBus::Sata), (5, DiskBus::Pvscsi)] {
        let mut world = world();
        world.ok(Command::LevelRaise { level });
        let mut described = appliance();
        described.disks[0].controller = Some(ApplianceController::Scsi);
        described.disks[0].pvscsi = "0:0".parse().ok();
        world.ok(examined(described));
        let import = import(&mut world, asked());
        world.ok(import);
        assert_eq!(world.vm(WEB).disks[0].bus, expected);
        assert!(world.state.vm_view(world.vm(WEB)).warnings.is_empty());
    }
}

#[test]
fn properties_reach_the_ovf_environment_checked_and_escaped() {
    let property = |key: &str, value_type: &str, default: &str| ApplianceProperty {
        key: key.into(),
        value_type: value_type.into(),
        default: default.into(),
        configurable: key != "copy",
        ..Default::default()
    };
    let mut world = world();
    world.ok(raise());
    world.ok(examined(Appliance {
        properties: vec![
            property("motd", "string", ""),
            property("copy", "string", "${motd}"),
            property("ssh", "boolean", "true"),
        ],
        ..appliance()
    }));
    let with = |key: &str, value: &str| VmImport {
        properties: [(key.to_owned(), api::users::Secret(value.to_owned()))].into(),
        ..asked()
    };
    for (key, cause) in [
        ("ssh", "true or false"),
        ("copy", "not configurable"),
        ("x", "not defined"),
    ] {
        let command = import(&mut world, with(key, "secret"));
        let refusal = world.refused(command);
        assert!(
            refusal.contains(cause) && !refusal.contains("secret"),
            "{refusal}"
        );
    }
    let command = import(&mut world, with("motd", "<\"a\">\n&"));
    world.ok(command);
    let environment = serde_json::to_value(world.vm(WEB)).unwrap()["ovf_environment"].take();
    let lines = environment.as_str().unwrap().lines().map(str::trim);
    let properties: Vec<_> = lines.filter(|it| it.starts_with("<Property ")).collect();
    expect![[r#"
        <Property oe:key="motd" oe:value="&lt;&quot;a&quot;&gt;&#10;&amp;"/>
        <Property oe:key="copy" oe:value="&lt;&quot;a&quot;&gt;&#10;&amp;"/>
        <Property oe:key="ssh" oe:value="True"/>"#]]
    .assert_eq(&properties.join("\n"));
}

#[test]
fn a_failed_import_is_rolled_back_unless_the_vm_was_edited() {
    for is_edited in [false, true] {
        let mut world = world();
        world.ok(raise());
        world.ok(examined(appliance()));
        let command = import(&mut world, asked());
        world.ok(command);
        if is_edited {
            let update = api::vms::VmUpdate {
                notes: Some("mine".into()),
                ..Default::default()
            };
            world.ok(Command::VmUpdate {
                vm: WEB,
                update,
                macs: vec![],
            });
        }
        world.ok(Command::VolumeObserved {
            volume: VolumeId(Uuid::from_u128(82)),
            report: Report::Failed(fault(FaultCode::NoSpace)),
        });
        let other = world.state.volume(VolumeId(Uuid::from_u128(81))).unwrap();
        assert_eq!(other.phase == VolumePhase::Deleting, !is_edited);
        assert_eq!(other.name == name("web-disk0"), is_edited);
        assert_eq!(world.state.vm(WEB).is_some(), is_edited);
    }
}

fn check(said: String, expected: Expect) {
    expected.assert_eq(&said);
}

#[test]
fn a_vm_and_its_volumes_come_of_an_ova_at_once() {
    let mut world = world();
    let early = import(&mut world, asked());
    check(
        world.refused(early),
        expect![
            "not_ready: image `exported` is not ready | upload the image's content, or wait for the upload to finish"
        ],
    );
    check(
        world.refused(Command::ImageObserved {
            image: OVA,
            report: Report::Ready,
            virtual_bytes: None,
        }),
        expect![
            "invalid: image `exported` is an OVA, but its contents were not reported | inspect the image first"
        ],
    );
    world.ok(examined(appliance()));
    assert_eq!(world.state.image(OVA).unwrap().phase, ImagePhase::Ready);
    let import = import(&mut world, asked());
    world.ok(import);
    let vm = world.vm(WEB).clone();
    assert_eq!(
        (vm.vcpus, vm.memory, vm.phase),
        (2, Mib(512), VmPhase::Stopped)
    );
    assert_eq!(vm.nics.len(), 1, "the other has no network");
    assert_eq!(vm.nics[0].network, LAN);
    for (number, disk) in vm.disks.iter().enumerate() {
        let volume = world.state.volume(disk.volume).unwrap().clone();
        assert_eq!(volume.name, name(&format!("web-disk{number}")));
        assert_eq!((volume.size, volume.phase), (Mib(4), VolumePhase::Creating));
        assert_eq!(volume.part.unwrap().start, appliance().disks[number].start);
        let task = volume.task.unwrap();
        world.ok(Command::VolumeObserved {
            volume: volume.id,
            report: Report::Ready,
        });
        assert_eq!(world.state.task(task).unwrap().phase, TaskPhase::Succeeded);
    }
    let start = world.start(WEB);
    world.ok(start);
}

#[test]
fn what_speaks_against_it_leaves_nothing() {
    let mut world = world();
    for change in [
        |vm: &mut Appliance| vm.disks[0].length = 1 << 40,
        |vm: &mut Appliance| vm.disks[0].start = u64::MAX,
        |vm: &mut Appliance| vm.disks[0].virtual_bytes = u64::MAX,
        |vm: &mut Appliance| vm.name = "x".repeat(TEXT_MAX + 1),
        |vm: &mut Appliance| vm.warnings = vec![String::new(); WARNINGS_MAX + 1],
    ] {
        let mut vm = appliance();
        change(&mut vm);
        check(
            world.refused(examined(vm)),
            expect![
                "invalid: the appliance in image `exported` exceeds the limits of a VM | check the OVF descriptor"
            ],
        );
    }
    world.ok(examined(appliance()));
    let mut refused = |change: fn(&mut VmImport)| {
        let mut spec = asked();
        change(&mut spec);
        let command = import(&mut world, spec);
        world.refused(command)
    };
    check(
        refused(|spec| drop(spec.networks.insert("Typo".into(), by_name("lan")))),
        expect![
            "invalid: the appliance has no network `Typo` | use the network names listed in the appliance's `nics`"
        ],
    );
    check(
        refused(|spec| spec.network = Some(by_name("none"))),
        expect!["not_found: there is no network `none` | check the name or ID"],
    );
    check(
        refused(|spec| spec.memory = Some(Mib(1))),
        expect![
            "invalid: a VM must have 32 MiB to 1048576 MiB of memory, not 1 MiB | choose another amount"
        ],
    );
    check(
        refused(|spec| spec.name = name(&"w".repeat(60))),
        expect![[
            r#"invalid: the name `wwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwwww` is too long to derive volume names from | choose a shorter name"#
        ]],
    );
    world.volume(ROOT, "web-disk1");
    let taken = import(&mut world, asked());
    check(
        world.refused(taken),
        expect![
            "exists: volume `web-disk1` already exists | choose another name; names are compared ignoring case"
        ],
    );
    let command = import(&mut world, asked());
    let Command::VmImport {
        vm,
        host,
        spec,
        volumes,
        macs,
        ..
    } = command
    else {
        unreachable!();
    };
    check(
        world.refused(Command::VmImport {
            vm,
            host,
            spec,
            volumes,
            macs,
            image: DISK_IMAGE,
            isos: vec![],
        }),
        expect![
            "invalid: image `debian` is not an OVA | choose an image of kind `ova`; for a disk image, create a volume instead"
        ],
    );
}

#[test]
fn freebsd_finds_the_nics_of_an_imported_firewall_in_the_same_order() {
    // vSphere's slots 192, 224, 256, 1184 and 1216. Level 4 replays with the descriptor's order.
    let numbers = [192, 224, 256, 161, 193];
    for (level, expected) in [(4, [0, 1, 2, 3, 4]), (5, [3, 0, 4, 1, 2])] {
        let mut world = world();
        world.ok(Command::LevelRaise { level });
        let mac = |index: usize| format!("00:50:56:00:00:0{index}");
        let nics = numbers
            .iter()
            .enumerate()
            .map(|(index, number)| ApplianceNic {
                network: "VM Network".to_owned(),
                mac: Some(mac(index)),
                model: Some("VmxNet3".to_owned()),
                slot_number: Some(*number),
                ..Default::default()
            });
        world.ok(examined(Appliance {
            nics: nics.collect(),
            ..appliance()
        }));
        let import = import(&mut world, asked());
        world.ok(import);
        // FreeBSD assigns vmx0, vmx1 and so on while it scans the bus by ascending address.
        let scan = |world: &World| {
            let vm = world.vm(WEB);
            let mut devices = world.state.pci_devices(vm);
            devices.sort_by(|a, b| a.address.cmp(&b.address));
            let found = devices
                .iter()
                .filter_map(|it| it.device.strip_prefix("nic"));
            found
                .map(|it| vm.nics[it.parse::<usize>().unwrap()].mac.clone())
                .collect::<Vec<_>>()
        };
        assert_eq!(scan(&world), expected.map(mac));
        world.ok(raise());
        world.ok(update(
            WEB,
            serde_json::from_str(r#"{"vsock": true}"#).unwrap(),
        ));
        assert_eq!(scan(&world), expected.map(mac));
    }
}

#[test]
fn nesting_and_the_sector_size_are_kept_if_the_hosts_support_them() {
    for (level, can_nest, from_vmware, expected) in [
        (5, true, true, (true, Some(512))),
        (5, false, false, (false, Some(4096))),
    ] {
        let mut world = world();
        world.ok(Command::LevelRaise { level });
        if can_nest {
            let cpu = crate::cpu::nesting(1);
            world.ok(Command::HostCpu { host: HOST, cpu });
        }
        let described = Appliance {
            nested_virtualization: true,
            memory_guarantee_percent: Some(40),
            from_vmware,
            ..appliance()
        };
        let examined = examined(described);
        let meta = hostd_state::Meta::host(world.at);
        world.state.understood(&meta, &examined).unwrap();
        world.ok(examined);
        let import = import(&mut world, asked());
        world.ok(import);
        let vm = world.vm(WEB);
        assert_eq!(vm.memory_guarantee_percent, (level >= 5).then_some(40));
        assert_eq!(
            (vm.nested_virtualization, vm.disks[1].physical_sector_size),
            expected
        );
    }
}

#[test]
fn an_import_keeps_vmware_tools_if_all_hosts_support_them() {
    let mut source = Appliance {
        os: api::vms::Os::WindowsServer,
        properties: vec![ApplianceProperty {
            key: "token".into(),
            ..Default::default()
        }],
        ..appliance()
    };
    (source.details.has_tools, source.details.ovf_in_guestinfo) = (true, true);
    let secret = api::users::Secret("hunter".into());
    source.details.guestinfo.insert("metadata".into(), secret);
    for (is_supported, is_prevented, keys, remark) in [
        (
            true,
            false,
            &["metadata", "ovfenv"][..],
            Some("(VBS) on AMD"),
        ),
        (
            false,
            false,
            &["metadata", "ovfenv"],
            Some("not all hosts support"),
        ),
        (true, true, &[], Some("reads no guestinfo")),
    ] {
        let mut world = world();
        world.ok(raise());
        crate::vmware_tools::support(&mut world, HOST, is_supported);
        world.ok(examined(source.clone()));
        let mut command = import(&mut world, asked());
        let Command::VmImport { spec, .. } = &mut command else {
            unreachable!()
        };
        spec.no_vmware_tools = is_prevented;
        let request = spec.clone();
        world.ok(command);
        let (state, vm) = (&world.state, world.vm(WEB));
        assert_eq!(vm.vmware_tools, is_supported && !is_prevented);
        assert_eq!(state.vm_view(vm).guestinfo_keys, keys);
        let all =
            hostd_state::transitions::vms::import::Differences::of(state, &request, &source, vm);
        let images = Vec::from_iter(state.images().map(|it| state.image_view(it)));
        let text = format!("{all:?} {}", serde_json::json!(images));
        assert!(
            text.contains(remark.unwrap_or("")) && !text.contains("hunter"),
            "{text}"
        );
    }
}

#[test]
fn an_import_has_a_parent_task_from_level_5() {
    for (level, children) in [(4, None), (5, Some(2))] {
        let mut world = World::furnished();
        world.ok(Command::LevelRaise { level });
        let import = import_into(&mut world, None);
        world.ok(import);
        let job = world.state.tasks().find(|it| it.kind == TaskKind::VmImport);
        assert_eq!(job.map(|it| world.child_tasks(it.id).len()), children);
    }
}

/// A VM from VMware with two sockets, whose second NIC is disconnected.
fn vmware() -> Appliance {
    let mut vm = appliance();
    (vm.from_vmware, vm.uuid) = (true, Some(Uuid::from_u128(0x4211 << 112 | 0xab)));
    (vm.details.hardware_version, vm.details.cores_per_socket) = (Some(19), Some(1));
    (vm.nics[0].number, vm.nics[0].slot_number) = (Some(0), Some(192));
    vm.nics[1].disconnected = true;
    vm
}

/// Imports a VM with all its NICs at a cluster level. Returns its view and the changes.
fn imported(level: u32, source: Appliance, change: fn(&mut VmImport)) -> (Vm, String) {
    let mut world = world();
    world.ok(Command::LevelRaise { level });
    let examined = examined(source);
    let meta = Meta::default();
    world.state.understood(&meta, &examined).unwrap();
    world.ok(examined);
    let mut request = asked();
    request.network = Some(by_name("lan"));
    change(&mut request);
    let command = import(&mut world, request.clone());
    world.ok(command);
    let source = world.state.image(OVA).unwrap().appliance.as_ref().unwrap();
    let changed = Differences::of(&world.state, &request, source, world.vm(WEB)).changed;
    let changed = [changed, source.warnings.clone()].concat().join("\n");
    (world.state.vm_view(world.vm(WEB)), changed)
}

#[test]
fn a_vm_from_vmware_keeps_its_identity_from_level_7() {
    let mut source = vmware();
    source.details.disk_uuids = true;
    for (target, disk) in (0..).zip(&mut source.disks) {
        disk.controller = Some(ApplianceController::Scsi);
        disk.pvscsi = Some(api::vms::ScsiAddress {
            controller: 0,
            target,
        });
        disk.details.uuid = Some(Uuid::from_u128(0x6000_c291 << 96 | 5));
    }
    let serial = "VMware-42 11 00 00 00 00 00 00-00 00 00 00 00 00 00 ab";
    let wwn = "6000c291000000000000000000000005";
    let (vm, changed) = imported(7, source.clone(), |_| {});
    assert_eq!((&*vm.serial, vm.vmware_uuid_order), (serial, true));
    assert_eq!(
        (vm.cores_per_socket, &*vm.smbios["product_name"]),
        (Some(1), "VMware7,1")
    );
    assert_eq!(
        (vm.nics[0].acpi_index, &*vm.nics[0].acpi_label),
        (16_780_032, "Ethernet0")
    );
    let disks = vm.disks.iter().map(|it| (&*it.vendor, &*it.wwn));
    assert_eq!(Vec::from_iter(disks), [("VMware", wwn), ("VMware", "")]);
    assert!(
        changed.contains("disk 1 loses its WWN") && !changed.contains("disk 0"),
        "{changed}"
    );

    let (copy, _) = imported(7, source.clone(), |it| it.new_identity = true);
    assert!(copy.uuid != vm.uuid && copy.serial != serial);
    assert_eq!((&*copy.disks[0].wwn, &copy.smbios), (wwn, &vm.smbios));

    (
        source.details.hardware_version,
        source.details.cores_per_socket,
    ) = (Some(11), Some(2));
    let (vm, changed) = imported(7, source, |it| it.vcpus = Some(3));
    assert!(!vm.vmware_uuid_order && vm.cores_per_socket.is_none());
    assert!(changed.contains("other sockets and cores"), "{changed}");
}

#[test]
fn a_disconnected_nic_stays_disconnected_from_level_7() {
    let (vm, changed) = imported(7, vmware(), |_| {});
    assert!(!vm.nics[0].disconnected && vm.nics[1].disconnected);
    assert!(changed.contains("NIC 1 stays disconnected"), "{changed}");
}

#[test]
fn anti_spoofing_is_on_with_a_warning_unless_the_request_turns_it_off() {
    let (vm, changed) = imported(7, vmware(), |_| {});
    assert!(vm.nics.iter().all(|nic| nic.security.anti_spoofing));
    assert!(changed.contains("cannot serve DHCP"), "{changed}");
    let (vm, changed) = imported(7, vmware(), |it| it.anti_spoofing = Some(false));
    assert!(vm.nics.iter().all(|nic| !nic.security.anti_spoofing));
    assert!(!changed.contains("anti-spoofing"), "{changed}");
}

#[test]
fn a_tenant_cannot_turn_anti_spoofing_off_on_a_shared_network() {
    let mut world = world();
    world.ok(raise());
    world.ok(examined(appliance()));
    let shop = ProjectId(Uuid::from_u128(100));
    let share = |kind, id| json!({"share": {"object": {"kind": kind, "id": id}, "shared": true}});
    let create = json!({"create": {"id": shop, "spec": {"name": "shop"}}});
    for change in [create, share("network", LAN.0), share("image", OVA.0)] {
        let change = from_value(change).unwrap();
        world.ok(Command::Project { change });
    }
    let mut meta = Meta::host(world.at);
    (meta.project, meta.restrictions.no_host_resources) = (Some(shop), true);
    let mut request = asked();
    request.anti_spoofing = Some(false);
    let command = import(&mut world, request);
    let refused = world.apply_with(meta.clone(), command).unwrap_err();
    assert!(
        refused.message.starts_with("disabling anti-spoofing"),
        "{refused:?}"
    );
    let command = import(&mut world, asked());
    world.apply_with(meta, command).unwrap();
}

#[test]
fn lsi_controllers_are_kept_from_level_7() {
    let mut source = vmware();
    source.os = Os::WindowsServer;
    for (unit, disk) in [2, 40].into_iter().zip(&mut source.disks) {
        disk.controller = Some(ApplianceController::Scsi);
        let details = &mut disk.details;
        (details.lsi, details.lsi_slot_number) = (Some(LsiModel::Sas), Some(160));
        (details.controller, details.unit) = (1, unit);
    }
    let buses = |vm: &Vm| [vm.disks[0].bus, vm.disks[1].bus];
    let (vm, changed) = imported(7, source.clone(), |_| {});
    assert_eq!(
        (buses(&vm), vm.slot_numbers["lsi-sas1"]),
        ([DiskBus::LsiSas; 2], 160)
    );
    assert_eq!(vm.disks[0].scsi_address, "1:2".parse().ok());
    assert!(changed.contains("disk 1 moves to SCSI 1:0") && changed.contains("untested"));

    let (vm, changed) = imported(7, source.clone(), |it| it.bus = Some(DiskBus::Sata));
    assert!(
        buses(&vm) == [DiskBus::Sata; 2] && changed.contains("untested"),
        "{changed}"
    );
    let (vm, _) = imported(7, source.clone(), |it| {
        it.machine = "q35-lqx-3".parse().ok()
    });
    assert_eq!(buses(&vm), [DiskBus::Sata, DiskBus::LsiSas]);
}
