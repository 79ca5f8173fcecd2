//! Plans and the configurations that they give.

use api::ids::{NetworkId, VolumeId};
use api::limits::{NicLimits, RateLimits};
use api::vms::{DiskBus, NicModel};
use vmm::config::{DiskConfig, DiskFormat, PassedConfig};

use super::disk::disk_serial;
use super::*;
use crate::agent::PORT_NAME;

#[test]
fn a_mac_is_six_bytes_in_hexadecimal() {
    assert_eq!(
        parse_mac("02:00:5e:10:00:ff"),
        Some([2, 0, 0x5e, 0x10, 0, 0xff])
    );
    for bad in [
        "",
        "02:00:5e:10:00",
        "02:00:5e:10:00:ff:00",
        "2:0:5e:10:0:ff",
        "02:00:5e:10:00:fg",
        "+2:00:5e:10:00:ff",
    ] {
        assert_eq!(parse_mac(bad), None, "{bad}");
    }
}

#[test]
fn a_linked_clone_is_an_image_over_another_file() {
    let linked = Linked {
        image: ImageId::mint(),
        size_bytes: 7 << 20,
    };
    let disk = |linked, files| PlannedDisk {
        volume: VolumeId::mint(),
        read_only: false,
        limits: RateLimits::default(),
        bus: DiskBus::Virtio,
        linked,
        files,
        overlay_bytes: None,
        scsi_address: None,
        queues: None,
        on_error: Default::default(),
        physical_sector_size: None,
        identity: Default::default(),
    };
    let config = disk(Some(linked), vec![0]).config(5, &[6]);
    assert_eq!((config.fd, config.format), (5, DiskFormat::Qcow2));
    assert_eq!(config.size_bytes, Some(7 << 20));
    let [below] = &config.backing[..] else {
        panic!("{:?}", config.backing);
    };
    assert_eq!((below.fd, below.format), (6, DiskFormat::Raw));
    // Whatever a guest writes to a raw volume, it is one.
    let config = disk(None, vec![0]).config(5, &[]);
    assert_eq!(config.format, DiskFormat::Raw);
    assert!(config.backing.is_empty() && config.size_bytes.is_none());

    // With snapshots only the very first file is what it was made as.
    let formats = |config: DiskConfig| {
        let below = config.backing.iter().map(|below| below.format);
        [config.format].into_iter().chain(below).collect::<Vec<_>>()
    };
    let (raw, image) = (DiskFormat::Raw, DiskFormat::Qcow2);
    let config = disk(None, vec![4, 2, 0]).config(5, &[6, 7]);
    assert_eq!(formats(config), [image, image, raw]);
    let config = disk(Some(linked), vec![4, 0]).config(5, &[6, 7]);
    assert_eq!(formats(config), [image, image, raw]);
    // On a shared LUN, layer 0 is an image over an empty base.
    assert_eq!(formats(disk(None, vec![0]).config(5, &[6])), [image, raw]);
    let config = disk(None, vec![4, 0]).config(5, &[6, 7]);
    assert_eq!(formats(config), [image, image, raw]);
}

#[test]
fn limits_reach_the_vm_process() {
    let limits = |value| RateLimits {
        bytes_per_second: Some(value),
        bytes_burst: Some(value + 1),
        operations_per_second: Some(value + 2),
        operations_burst: Some(value + 3),
    };
    let plan = VmPlan {
        vm: VmId::mint(),
        generation: 1,
        name: "web".into(),
        memory_mib: 64,
        vcpus: 1,
        boot: PlannedBoot::Firmware {
            enroll_certificates: false,
            code: UefiCode::Stock,
            order: vec![config::BootDevice::Disk(0)],
            secure_boot: false,
        },
        cmdline: String::new(),
        disks: vec![PlannedDisk {
            volume: VolumeId::mint(),
            read_only: false,
            limits: limits(10),
            bus: DiskBus::Nvme,
            linked: None,
            files: vec![0],
            overlay_bytes: None,
            scsi_address: None,
            queues: None,
            on_error: Default::default(),
            physical_sector_size: None,
            identity: Default::default(),
        }],
        nics: vec![PlannedNic {
            network: NetworkId::mint(),
            mac: [2, 0, 0, 0, 0, 1],
            tap: "t".into(),
            limits: NicLimits {
                receive: limits(20),
                transmit: limits(30),
            },
            model: NicModel::Virtio,
            queues: 1,
            mtu: MTU,
            disconnected: true,
            acpi_name: Default::default(),
        }],
        uuid: [9; 16],
        cdroms: vec![None, Some(ImageId::mint())],
        seeds: Vec::new(),
        display: true,
        gpu: true,
        cpu: config::CpuModel::V2,
        on_panic: config::OnPanic::End,
        hyperv: true,
        room: Headroom {
            memory_max_mib: 128,
            vcpus_max: 4,
            numa_nodes: 1,
            watchdog: true,
            tpm: true,
            vsock: true,
            dump: false,
        },
        on_disk: Some(3),
        reverts: 0,
        lease_until_ms: None,
        passthrough: vec!["0000:03:00.0".parse().unwrap()],
        folders: vec![Folder {
            volume: VolumeId::mint(),
            tag: "docs".into(),
            read_only: false,
        }],
        backing: Backing::default(),
        pci_slots: Slots::new(),
        platform: PlannedPlatform::default(),
    };
    let config = plan.config(&Descriptors {
        kvm: 3,
        control: 4,
        serial: 5,
        output: 17,
        status: 6,
        boot: BootNumbers::Firmware {
            code: 7,
            variables: 8,
        },
        disks: vec![(9, vec![])],
        taps: vec![(vec![10], vec![20])],
        discs: vec![None, Some(12)],
        display: Some(11),
        agent: 13,
        state: Some((14, Some(21))),
        vsock: Some(22),
        tpm: Some((15, 16)),
        folders: vec![23],
        passthrough: Some((18, vec![19])),
        dump: None,
    });
    let offered = |machine, mtu, saved_fd| {
        let mut config = config.clone();
        (config.machine, config.saved_fd) = (machine, saved_fd);
        (config.nics[0].model, config.nics[0].mtu) = (config::NicModel::Virtio, mtu);
        withhold_default_mtu(&mut config);
        config.nics[0].mtu
    };
    let (old, new) = (config::MachineType::Q35Lqx3, config::MachineType::Q35Lqx4);
    assert_eq!(offered(new, 1500, None), u16::MAX);
    assert_eq!(offered(new, 1442, None), 1442);
    assert_eq!(offered(new, 1500, Some(14)), 1500);
    assert_eq!(offered(old, 1500, None), 1500);
    assert!(config.nics[0].disconnected);
    let folder = &config.folders[0];
    assert_eq!((folder.tag.as_str(), folder.fd), ("docs", 23));
    let passed = config.passthrough.unwrap();
    let device = PassedConfig {
        id: "0000:03:00.0".to_owned(),
        fd: 19,
    };
    assert_eq!((passed.container_fd, passed.devices), (18, vec![device]));
    assert!(!config.balloon, "the memory stays where it is");
    let [port] = &config.ports[..] else {
        panic!("{:?}", config.ports);
    };
    assert_eq!((port.name.as_str(), port.fd), (PORT_NAME, 13));
    let goes_on = (config.saved_fd, config.userfault_fd);
    assert_eq!(goes_on, (Some(14), Some(21)));
    assert_eq!(config.uuid, [9; 16]);
    assert_eq!(config.on_panic, Some(config::OnPanic::End));
    assert_eq!(config.cdroms[1].fd, Some(12));
    assert_eq!((config.display_fd, config.gpu), (Some(11), true));
    assert_eq!(config.boot_order, [config::BootDevice::Disk(0)]);
    assert_eq!(config.cpu, config::CpuModel::V2);
    assert!(config.hyperv);
    let room = (config.memory_max_mib, config.vcpus_max, config.numa_nodes);
    assert_eq!(room, (128, 4, 1));
    assert!(config.watchdog);
    let tpm = config.tpm.unwrap();
    assert_eq!((tpm.control_fd, tpm.data_fd), (15, 16));
    assert_eq!(config.vsock_fd, Some(22));
    let (disk, nic) = (&config.disks[0], &config.nics[0]);
    assert_eq!(
        (&nic.tap_fds[..], &nic.vhost_fds[..]),
        (&[10][..], &[20][..])
    );
    for (limits, value) in [
        (disk.limits, 10),
        (nic.receive_limits, 20),
        (nic.transmit_limits, 30),
    ] {
        let numbers = [
            limits.bytes_per_second,
            limits.bytes_burst,
            limits.operations_per_second,
            limits.operations_burst,
        ];
        assert_eq!(numbers, [0, 1, 2, 3].map(|more| Some(value + more)));
    }
}

#[test]
fn what_has_a_slot_in_the_agreed_state_has_one_in_the_machine_and_no_more() {
    use hostd_state::rules::vms::spec;
    use serde_json::json;
    use vmm::machine::{MachinePlan, PlanError};
    let id = || VmId::mint().0;
    for (display, cdroms, firmware) in [(true, 2, true), (false, 0, true), (true, 1, false)] {
        let record = |disks: usize| -> VmRecord {
            let disk = |_| json!({"volume": id(), "read_only": false});
            let boot = match firmware {
                true => json!({"firmware": {}}),
                false => json!({"kernel": {"kernel": id(), "initrd": null, "cmdline": ""}}),
            };
            serde_json::from_value(json!({
                "id": id(), "name": "web", "memory": 64, "vcpus": 1, "machine": "m", "boot": boot,
                "disks": (0..disks).map(disk).collect::<Vec<_>>(), "nics": [],
                "on_crash": "stay", "autostart": false, "host": id(), "intent": "running",
                "phase": "starting", "generation": 1, "stop": null, "restart_after_stop": false,
                "crashes": 0, "crashes_since": 0, "last_exit": null, "condition": null,
                "tasks": [], "created_at": 0, "revision": 0, "display": display,
                "cdroms": vec![json!({"image": null}); cdroms], "vsock": firmware,
            }))
            .unwrap()
        };
        let room = spec::slots(&record(0).boot) - spec::slots_taken(&record(0));
        let machine = |disks: usize| {
            let plan = plan(&record(disks), &State::default()).unwrap();
            let boot = match firmware {
                true => BootNumbers::Firmware {
                    code: 7,
                    variables: 8,
                },
                false => BootNumbers::Kernel {
                    kernel: 7,
                    initrd: None,
                },
            };
            MachinePlan::new(plan.config(&Descriptors {
                kvm: 3,
                control: 4,
                serial: 5,
                output: 17,
                status: 6,
                boot,
                disks: (100..).map(|fd| (fd, vec![])).take(disks).collect(),
                taps: vec![],
                discs: vec![None; cdroms],
                display: display.then_some(11),
                agent: 13,
                state: None,
                vsock: firmware.then_some(42),
                tpm: Some((40, 41)),
                folders: vec![],
                passthrough: None,
                dump: None,
            }))
        };
        machine(room).unwrap();
        let more = machine(room + 1);
        assert!(matches!(more, Err(PlanError::Slots { .. })), "{more:?}");
    }
}

#[test]
fn names_on_the_host_fit_and_differ() {
    let name = tap_name([0x52, 0x4c, 0x51, 1, 2, 0xff]);
    assert_eq!(name, "t524c510102ff");
    assert!(name.len() <= 15);
    assert_eq!(disk_serial(VolumeId::mint()).len(), 20);
}

#[test]
fn a_vm_s_identity_reaches_its_process() {
    use serde_json::json;

    let volume = VolumeId::mint();
    let settings = json!({
        "serial": "S", "smbios": {"sys_vendor": "V"}, "vmware_uuid_order": true,
        "cores_per_socket": 2,
        "disks": [{"volume": volume, "read_only": false, "serial": "D", "wwn": "00010203040506ff"}],
        "nics": [{"network": volume, "mac": "02:00:00:00:00:0a", "acpi_index": 7, "acpi_label": "L"}],
    });
    let plan = plan(&slots::record(&settings), &State::default()).unwrap();
    let config = plan.config(&Descriptors {
        kvm: 3,
        control: 4,
        serial: 5,
        output: 6,
        dump: None,
        status: 7,
        boot: BootNumbers::Bios { bios: 8, vga: 9 },
        disks: vec![(10, vec![])],
        taps: vec![(vec![11], vec![])],
        discs: vec![],
        display: None,
        agent: 12,
        state: None,
        vsock: None,
        tpm: None,
        folders: vec![],
        passthrough: None,
    });
    let smbios = json!({"product_serial": "S", "sys_vendor": "V"});
    assert_eq!(json!(config.smbios), smbios);
    assert_eq!(
        (config.vmware_uuid_order, config.cores_per_socket),
        (true, 2)
    );
    let (disk, nic) = (&config.disks[0].identity, &config.nics[0]);
    assert_eq!(disk.serial, "D");
    assert_eq!(disk.wwn, [0, 1, 2, 3, 4, 5, 6, 255]);
    assert_eq!((nic.acpi_index, nic.acpi_label.as_str()), (7, "L"));
}

#[test]
fn the_vmm_knows_every_smbios_string_of_the_api() {
    let boot = config::Boot::Bios {
        bios_fd: 10,
        vga_fd: 11,
    };
    let machine = config::VmmConfig::least(boot, [3, 4, 5, 6]);
    let mut machine = vmm::machine::MachinePlan::new(machine).unwrap();
    for key in api::vms::SMBIOS_KEYS {
        machine.config.smbios = [((*key).to_owned(), "marker".to_owned())].into();
        let tables = vmm::arch::x86_64::smbios::tables(&machine);
        assert!(tables.windows(6).any(|it| it == b"marker"), "{key}");
    }
}
