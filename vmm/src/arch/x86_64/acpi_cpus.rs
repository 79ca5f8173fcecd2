//! What ACPI says of processors that can come and go (ACPI 6.5 §8.4), and of NUMA nodes (§5.2.16, §5.2.17).
//!
//! Each processor is a device whose `_STA` says whether it is there, and a method of the general purpose event tells of those that
//! came or are to go; all but the first have an `_EJ0`. The registers are those of [`crate::devices::cpu_events`]. A machine to which none can
//! come has no such devices; the MADT is enough.

use acpi_tables::aml::{self, FieldAccessType, FieldEntry, FieldLockRule, FieldUpdateRule};
use acpi_tables::{Aml, sdt::Sdt};

use super::acpi::{OEM, REVISION, TABLE};
use super::acpi_slots::Raw;
use crate::config::MachineType;
use crate::devices::cpu_events::{EVENT, PORTS};
use crate::machine::{MachinePlan, RamRange};

/// A processor's device is to be looked at again (ACPI 6.5 table 5.162).
const DEVICE_CHECK: u8 = 1;
/// It is to go.
const EJECT_REQUEST: u8 = 3;
/// It is there, works, is shown, is enabled.
const PRESENT: u8 = 0xf;

const ENABLED: u32 = 1;
/// Of a processor: it can be enabled later. Of memory: it can come and go.
const CAN_COME: u32 = 1 << 1;

/// The ports of the registers, if they begin at `port`.
pub fn resource(port: u16) -> aml::IO {
    aml::IO::new(port, port, 1, PORTS as u8)
}

/// A processor's local APIC (ACPI 6.5 §5.2.12.2).
pub fn local_apic(plan: &MachinePlan, vcpu: u8) -> Vec<u8> {
    let is_there = vcpu < plan.config.vcpus;
    let flags = if is_there { ENABLED } else { CAN_COME };
    local_apic_with(plan, vcpu, flags)
}

fn local_apic_with(plan: &MachinePlan, vcpu: u8, flags: u32) -> Vec<u8> {
    let fields = [0, 8, vcpu, plan.apic_id(vcpu)];
    [&fields[..], &flags.to_le_bytes()].concat()
}

/// Appends the processors and the event's method.
pub fn describe(code: &mut Vec<u8>, plan: &MachinePlan) {
    let (base, length) = (plan.cpu_events_port(), PORTS);
    let space = aml::OpRegionSpace::SystemIO;
    aml::OpRegion::new("CPEV".into(), space, &base, &length).to_aml_bytes(code);
    let there = [*b"CPT0", *b"CPT1", *b"CPT2", *b"CPT3"];
    let came = [*b"CPC0", *b"CPC1", *b"CPC2", *b"CPC3"];
    let going = [*b"CPG0", *b"CPG1", *b"CPG2", *b"CPG3"];
    let fields = there.into_iter().chain(came).chain(going);
    let fields = fields.map(|name| FieldEntry::Named(name, 32)).collect();
    aml::Field::new(
        "CPEV".into(),
        FieldAccessType::DWord,
        FieldLockRule::NoLock,
        FieldUpdateRule::WriteAsZeroes,
        fields,
    )
    .to_aml_bytes(code);
    aml::Device::new(
        "_SB_.CPUS".into(),
        vec![
            &aml::Name::new("_HID".into(), &"ACPI0010"),
            &aml::Name::new("_CID".into(), &aml::EISAName::new("PNP0A05")),
        ],
    )
    .to_aml_bytes(code);

    let mut tell = vec![];
    let registers = match plan.config.machine {
        MachineType::Q35Lqx1 => 4,
        _ => plan.vcpus_max().div_ceil(32),
    };
    for register in 0..registers {
        let name = format!("\\CPC{register}");
        let came = aml::Path::new(&name);
        aml::Store::new(&aml::Local(register), &came).to_aml_bytes(&mut tell);
        let going = aml::Path::new(&format!("\\CPG{register}"));
        aml::Store::new(&aml::Local(4 + register), &going).to_aml_bytes(&mut tell);
    }
    for vcpu in 0..plan.vcpus_max() {
        let (register, bit) = (vcpu / 32, 1u32 << (vcpu % 32));
        let there = format!("\\CPT{register}");
        let there = aml::Path::new(&there);
        let is_there = aml::And::new(&aml::ZERO, &there, &bit);
        let yes = aml::Return::new(&PRESENT);
        let status = aml::If::new(&is_there, vec![&yes]);
        let no = aml::Return::new(&aml::ZERO);
        let status = aml::Method::new("_STA".into(), 0, false, vec![&status, &no]);
        let apic = aml::BufferData::new(local_apic_with(plan, vcpu, ENABLED));
        let node = aml::Name::new("_PXM".into(), &plan.node_of(vcpu));
        let name = format!("_SB_.CPUS.C{vcpu:03X}");
        let hid = aml::Name::new("_HID".into(), &"ACPI0007");
        let uid = aml::Name::new("_UID".into(), &vcpu);
        let mat = aml::Name::new("_MAT".into(), &apic);
        let going = aml::Path::new(&format!("\\CPG{register}"));
        let let_go = aml::Store::new(&going, &bit);
        let eject = aml::Method::new("_EJ0".into(), 1, false, vec![&let_go]);
        let mut parts: Vec<&dyn Aml> = vec![&hid, &uid, &mat, &status];
        if vcpu > 0 {
            parts.push(&eject);
        }
        if !plan.nodes.is_empty() {
            parts.push(&node);
        }
        aml::Device::new(name.as_str().into(), parts).to_aml_bytes(code);
        let whole = format!("\\{name}");
        let device = aml::Path::new(&whole);
        for (bits, news) in [(register, DEVICE_CHECK), (4 + register, EJECT_REQUEST)] {
            let (bits, notify) = (aml::Local(bits), aml::Notify::new(&device, &news));
            let is_meant = aml::And::new(&aml::ZERO, &bits, &bit);
            aml::If::new(&is_meant, vec![&notify]).to_aml_bytes(&mut tell);
        }
    }
    let name = format!("_GPE._E{EVENT:02X}");
    aml::Method::new(name.as_str().into(), 0, true, vec![&Raw(&tell)]).to_aml_bytes(code);
}

/// Which node processors and memory belong to, and where memory can come (SRAT); none for a machine that is one node and stays
/// as it is. Linux learns from it how far memory can reach.
pub fn affinity(plan: &MachinePlan) -> Option<Sdt> {
    if plan.nodes.is_empty() && plan.hotplug.is_none() {
        return None;
    }
    let mut table = Sdt::new(*b"SRAT", 48, 3, OEM, TABLE, REVISION);
    table.write_u32(36, 1);
    for vcpu in 0..plan.vcpus_max() {
        let mut entry = [0; 16];
        entry[..4].copy_from_slice(&[0, 16, plan.node_of(vcpu), plan.apic_id(vcpu)]);
        entry[4..8].copy_from_slice(&ENABLED.to_le_bytes());
        table.append_slice(&entry);
    }
    let mut memory = |node: u8, range: &RamRange, flags: u32| {
        let mut entry = [0; 40];
        entry[..3].copy_from_slice(&[1, 40, node]);
        entry[8..16].copy_from_slice(&range.start.to_le_bytes());
        entry[16..24].copy_from_slice(&range.size.to_le_bytes());
        entry[28..32].copy_from_slice(&flags.to_le_bytes());
        table.append_slice(&entry);
    };
    if plan.nodes.is_empty() {
        plan.ram.iter().for_each(|range| memory(0, range, ENABLED));
    }
    for (node, part) in (0..).zip(&plan.nodes) {
        part.ram
            .iter()
            .for_each(|range| memory(node, range, ENABLED));
    }
    if let Some(range) = &plan.hotplug {
        memory(0, range, ENABLED | CAN_COME);
    }
    Some(table)
}

/// How far nodes are from each other (SLIT): from one to itself is 10, and to any other twice that.
pub fn distances(plan: &MachinePlan) -> Option<Sdt> {
    let count = plan.nodes.len();
    if count == 0 {
        return None;
    }
    let mut table = Sdt::new(*b"SLIT", 44, 1, OEM, TABLE, REVISION);
    table.write_u64(36, count as u64);
    for place in 0..count * count {
        table.append_slice(&[if place / count == place % count {
            10
        } else {
            20
        }]);
    }
    Some(table)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arch::x86_64::acpi::{PciPlaces, Tables};
    use crate::config::{Boot, VmmConfig};

    fn plan(change: impl FnOnce(&mut VmmConfig)) -> MachinePlan {
        let boot = Boot::Kernel {
            kernel_fd: 10,
            initrd_fd: None,
            cmdline: String::new(),
        };
        let mut config = VmmConfig {
            memory_mib: 4096,
            vcpus: 2,
            ..VmmConfig::least(boot, [3, 4, 5, 6])
        };
        change(&mut config);
        MachinePlan::new(config).unwrap()
    }

    fn named(plan: &MachinePlan) -> impl Fn(&str) -> bool + use<> {
        let tables = Tables::new(plan, PciPlaces::direct(plan), 0, 0).bytes;
        move |name| tables.windows(4).any(|bytes| bytes == name.as_bytes())
    }

    #[test]
    fn processors_are_devices_where_some_can_come() {
        let without = named(&plan(|_| {}));
        assert!(!without("CPUS") && !without("_E02") && !without("SRAT"));
        let with = named(&plan(|config| config.vcpus_max = 40));
        for name in ["CPUS", "C000", "C027", "_E02", "CPC3"] {
            assert!(with(name), "{name}");
        }
        assert!(!with("C028") && !with("_PXM") && with("_EJ0"));
        let nodes = named(&plan(|config| {
            (config.vcpus_max, config.numa_nodes) = (4, 2)
        }));
        assert!(nodes("_PXM") && nodes("SLIT") && nodes("SRAT"));
    }

    #[test]
    fn a_processor_that_is_not_there_yet_can_come() {
        let plan = plan(|config| config.vcpus_max = 3);
        assert_eq!(local_apic(&plan, 1), [0, 8, 1, 1, 1, 0, 0, 0]);
        assert_eq!(local_apic(&plan, 2), [0, 8, 2, 2, 2, 0, 0, 0]);
    }

    #[test]
    fn every_processor_and_all_memory_belong_to_a_node() {
        let plan = plan(|config| {
            (config.numa_nodes, config.memory_max_mib) = (2, 5000);
        });
        let table = affinity(&plan).unwrap();
        let bytes = table.as_slice();
        let length = u32::from_le_bytes(bytes[4..8].try_into().unwrap());
        assert_eq!(length as usize, bytes.len());
        let (mut at, mut cpus, mut memory) = (48, vec![], vec![]);
        while at < bytes.len() {
            let entry = &bytes[at..at + usize::from(bytes[at + 1])];
            let number = |at: usize| u64::from_le_bytes(entry[at..at + 8].try_into().unwrap());
            match entry[0] {
                0 => cpus.push((entry[2], entry[3])),
                1 => memory.push((entry[2], number(8) >> 20, number(16) >> 20, entry[28])),
                other => panic!("{other}"),
            }
            at += entry.len();
        }
        assert_eq!(cpus, [(0, 0), (1, 1)]);
        let expected = [
            (0, 0, 2048, 1),
            (1, 2048, 1024, 1),
            (1, 4096, 1024, 1),
            (0, 5120, 1024, 3),
        ];
        assert_eq!(memory, expected);
        let distances = distances(&plan).unwrap();
        assert_eq!(distances.as_slice()[44..], [10, 20, 20, 10]);
    }
}
