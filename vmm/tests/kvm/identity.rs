//! The SMBIOS strings, sockets, disk identities and NIC names that Linux reads.
//!
//! The environment is that of `cdrom.rs`, whose kernel has the AHCI driver.

use std::os::fd::{AsFd, IntoRawFd};

use vmm::config::{DiskBus, DiskIdentity, MachineType, NicConfig};
use vmm::control::{ExitReason, Operation};

use crate::guest::shell::{Shell, modules_of};
use crate::guest::tap::tap;
use crate::guest::{Guest, Spec, kvm, opened};
use crate::{bios, pvscsi};

const DRIVERS: &str = "virtio_ring virtio virtio_pci_legacy_dev virtio_pci_modern_dev virtio_pci \
    virtio_blk crct10dif_common crc-t10dif crc64 crc64-rocksoft t10-pi scsi_common scsi_mod sd_mod \
    virtio_scsi vmw_pvscsi libata libahci ahci nvme-auth nvme-core nvme";
const SERIAL: &str = "VMware-42 17 4c 3e ec 05 e3 23-fd 4b 7d 0e 7e 9b bc d0";

fn identity(name: &str, wwn: &[u8]) -> DiskIdentity {
    DiskIdentity {
        vendor: "Acme".into(),
        product: format!("Disk {name}"),
        serial: format!("serial-{name}"),
        wwn: wwn.into(),
    }
}

/// What Linux knows of the SCSI disk whose model is `Disk NAME`, after asking it again.
fn scsi(shell: &mut Shell, name: &str) -> String {
    shell.run(&format!(
        "until m=$(grep -l 'Disk {name}' /sys/block/sd*/device/model 2>/dev/null); \
         do sleep 0.2; done; cd ${{m%/model}}; echo 1 >rescan"
    ));
    shell.run("echo $(cat vendor wwid; tail -c +5 vpd_pg80)")
}

#[test]
fn linux_reads_its_identity_also_after_hot_add_and_a_handover() {
    let drivers = Vec::from_iter(DRIVERS.split_whitespace());
    let full = |name| std::env::var(format!("LQX_TEST_FULL_{name}")).ok();
    let (Some(kernel), Some(modules)) = (full("KERNEL"), full("MODULES")) else {
        return eprintln!("SKIP: LQX_TEST_FULL_KERNEL or LQX_TEST_FULL_MODULES is not set");
    };
    let (Some(kvm), Some(initrd)) = (kvm(), modules_of(&modules, &drivers)) else {
        return;
    };
    let taps = [0, 1].map(|it| tap(&format!("identity{it}"), [10, 77, it, 1]));
    let [Some(first), Some(second)] = taps else {
        return;
    };
    let volumes = [(); 6].map(|()| pvscsi::volume(""));
    let mut spec = Spec {
        machine: MachineType::Q35Lqx4,
        uuid: 0x4217_4c3e_ec05_e323_fd4b_7d0e_7e9b_bcd0_u128.to_be_bytes(),
        vcpus: 3,
        vcpus_max: 4,
        hotplug_ports: 2,
        disks: vec![
            pvscsi::disk("pvscsi", (0, 0), &volumes[0]),
            bios::disk("scsi", DiskBus::Scsi, &volumes[1]),
            bios::disk("sata", DiskBus::Sata, &volumes[2]),
            bios::disk("nvme", DiskBus::Nvme, &volumes[3]),
            bios::disk("virtio", DiskBus::Virtio, &volumes[4]),
        ],
        nics: vec![
            NicConfig::over("root", vec![first.into_raw_fd()], [2, 0, 0, 0, 0, 1]),
            NicConfig::over("port", vec![second.into_raw_fd()], [2, 0, 0, 0, 0, 2]),
        ],
        pci_slots: vec![("nic.port", 30)],
        cores_per_socket: 2,
        vmware_uuid_order: true,
        smbios: vec![
            ("bios_version", "6.00"),
            ("sys_vendor", "VMware, Inc."),
            ("product_name", "VMware7,1"),
            ("product_serial", SERIAL),
            ("product_family", "Family"),
            ("board_name", "Board"),
            ("chassis_asset_tag", "Tag"),
        ],
        ..Spec::linux(&kernel, initrd)
    };
    for (name, wwn) in [
        ("pvscsi", &[0x61; 16][..]),
        ("scsi", &[]),
        ("sata", &[0x50, 1, 2, 3, 4, 5, 6, 7]),
        ("nvme", &[0xec; 16]),
        ("virtio", &[]),
    ] {
        let disk = spec.disks.iter_mut().find(|disk| disk.id == name);
        disk.unwrap().identity = identity(name, wwn);
    }
    for (number, nic) in (0..).zip(&mut spec.nics) {
        (nic.acpi_index, nic.acpi_label) = (16_780_032 + number, format!("Ethernet{number}"));
    }
    let mut shell = Shell::of(Guest::start(kvm, spec));

    shell.run("cd /sys/class/dmi/id");
    assert_eq!(
        shell.run("cat product_uuid product_serial sys_vendor product_name"),
        format!("3e4c1742-05ec-23e3-fd4b-7d0e7e9bbcd0\n{SERIAL}\nVMware, Inc.\nVMware7,1")
    );
    assert_eq!(
        shell.run("cat bios_version product_family board_name chassis_asset_tag"),
        "6.00\nFamily\nBoard\nTag"
    );
    assert_eq!(
        shell.run("cd /sys/bus/pci/devices; cat */acpi_index */label"),
        "16780032\n16780033\nEthernet0\nEthernet1"
    );
    assert_eq!(
        scsi(&mut shell, "scsi"),
        "Acme t10.Acme serial-scsi serial-scsi"
    );
    assert_eq!(
        scsi(&mut shell, "sata"),
        "ATA naa.5001020304050607 serial-sata"
    );
    shell.run("cd /sys/block; until [ -e nvme0n1/wwid ]; do sleep 0.2; done");
    assert_eq!(
        shell.run("echo $(cat nvme0n1/wwid nvme0n1/device/model nvme0n1/device/serial vda/serial)"),
        format!(
            "eui.{} Disk nvme serial-nvme serial-virtio",
            "ec".repeat(16)
        )
    );

    let mut late = pvscsi::disk("late", (0, 1), &volumes[5]);
    late.identity = identity("late", &[0x62; 16]);
    let add = Operation::AddDisk(late);
    let volume = opened(&volumes[5]);
    shell.guest.ask_with(add, &[volume.as_fd()]).unwrap();
    scsi(&mut shell, "late");
    let mut shell = Shell::awake(shell.guest.hand_over());
    for (name, byte) in [("pvscsi", "61"), ("late", "62")] {
        let expected = format!("Acme naa.{} serial-{name}", byte.repeat(16));
        assert_eq!(scsi(&mut shell, name), expected);
    }
    shell.guest.ask(Operation::SetVcpus { count: 4 }).unwrap();
    shell.run("cd /sys/devices/system/cpu; until [ -e cpu3/online ]; do :; done");
    shell.run("echo 1 >cpu3/online");
    let topology = "echo $(cat cpu?/topology/physical_package_id cpu?/topology/package_cpus_list)";
    assert_eq!(shell.run(topology), "0 0 1 1 0-1 0-1 2-3 2-3");
    assert_eq!(shell.power_off(), ExitReason::GuestPowerOff);
}
