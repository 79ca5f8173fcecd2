//! SMBIOS: what the guest reads about its maker, itself, its processors and its memory (DMTF DSP0134 3.4).
//!
//! Firmware places the tables and adds its own. For a direct boot [`write`] puts them where an operating system without
//! UEFI searches for them.

use vm_memory::{Bytes, GuestAddress, GuestMemoryError};

use super::layout;
use crate::config::MachineType;
use crate::machine::MachinePlan;
use crate::memory::GuestMemory;

/// Type 0, firmware (§7.1).
const FIRMWARE: u8 = 0;
/// Type 1, system information (§7.2).
const SYSTEM: u8 = 1;
/// Type 2, the board (§7.3).
const BOARD: u8 = 2;
/// Type 3, the enclosure (§7.4).
const CHASSIS: u8 = 3;
/// Type 4, a processor (§7.5).
const PROCESSOR: u8 = 4;
/// Type 11, free-form strings (§7.12).
const OEM_STRINGS: u8 = 11;
/// Type 16, all memory (§7.17).
const MEMORY_ARRAY: u8 = 16;
/// Type 17, a memory module (§7.18).
const MEMORY_DEVICE: u8 = 17;
/// Type 19, where in the address space memory is (§7.20).
const MEMORY_RANGE: u8 = 19;
/// Type 32, how the last start went (§7.33).
const BOOT: u8 = 32;
/// Type 127, the end (§7.45).
const END: u8 = 127;

/// The system was switched on by its power switch.
const WAKE_UP_SWITCH: u8 = 6;
/// An enclosure of kind "other".
const CHASSIS_OTHER: u8 = 1;
/// Unknown or safe states of an enclosure: boot, power supply, temperature; no security.
const CHASSIS_STATES: [u8; 4] = [3, 3, 3, 2];
/// Firmware that does not say what it can, and runs in a virtual machine.
const FIRMWARE_UNSAID: u64 = 1 << 3;
const FIRMWARE_VIRTUAL: u8 = 1 << 4;
const FIRMWARE_UEFI: u8 = 1 << 3;
/// The feature flag and the type of a motherboard.
const BOARD_HOSTS_CPUS: u8 = 1;
const MOTHERBOARD: u8 = 0x0a;
/// A populated socket whose processor is enabled.
const SOCKET_ENABLED: u8 = 0x41;
/// A 64-bit processor with several cores.
const PROCESSOR_64_BIT_CORES: u16 = 1 << 2 | 1 << 3;
/// A nominal speed, because a VM can move between hosts. Microsoft's validation requires one.
const PROCESSOR_MHZ: u16 = 2000;
/// "Other", in many fields.
const OTHER: u8 = 1;
/// No handle, for caches and error records.
const NO_HANDLE: u16 = 0xffff;
const NO_ERROR_RECORDS: u16 = 0xfffe;
/// Memory of the system, with error correction over several bits.
const SYSTEM_MEMORY: [u8; 2] = [3, 6];
/// A size in KiB or MiB that does not fit and is told by the wider field.
const WIDE_KIB: u32 = 0x8000_0000;
const WIDE_MIB: u16 = 0x7fff;
const DIMM: u8 = 9;
const RAM: u8 = 7;

const MAKER: &str = "limiquantix";
const PRODUCT: &str = "Virtual Machine";
/// cloud-init reads guestinfo only if the product name contains "VMware".
const VMWARE_PRODUCT: &str = "Virtual Machine (VMware compatible)";
const VERSION: &str = env!("CARGO_PKG_VERSION");

/// How far behind the entry point the tables are in a direct boot.
const TABLES_OFFSET: u64 = 32;

/// The tables do not fit.
#[derive(Debug, thiserror::Error)]
pub enum SmbiosError {
    /// Into their area.
    #[error("the SMBIOS tables do not fit into their area of guest memory")]
    Room,
    /// Into memory.
    #[error("could not write the SMBIOS tables into guest memory")]
    Write(#[from] GuestMemoryError),
}

/// All structures, one after the other.
pub fn tables(plan: &MachinePlan) -> Vec<u8> {
    let mut tables = Vec::new();
    firmware(&mut tables, plan);
    system(&mut tables, plan);
    board(&mut tables, plan);
    chassis(&mut tables, plan);
    processors(&mut tables, plan);
    oem_strings(&mut tables, plan);
    memory(&mut tables, plan);
    structure(&mut tables, (BOOT, 0), &[0; 7], &[]);
    structure(&mut tables, (END, 0), &[], &[]);
    tables
}

/// Looks up strings by their keys and defaults. Returns the number of each in its structure, which
/// is 0 for an empty one, and those that are not empty.
fn strings<'a, const N: usize>(
    plan: &'a MachinePlan,
    defaults: [(&str, &'a str); N],
) -> ([u8; N], Vec<&'a str>) {
    let mut all = Vec::new();
    let numbers = defaults.map(|(key, default)| {
        let text = plan.config.smbios.get(key).map_or(default, String::as_str);
        if text.is_empty() {
            return 0;
        }
        all.push(text);
        all.len() as u8
    });
    (numbers, all)
}

/// Firmware describes itself, unless the tables do.
fn firmware(tables: &mut Vec<u8>, plan: &MachinePlan) {
    let is_set = plan.config.smbios.keys().any(|it| it.starts_with("bios_"));
    if plan.has_firmware() && !is_set {
        return;
    }
    let defaults = [
        ("bios_vendor", MAKER),
        ("bios_version", VERSION),
        ("bios_date", "01/01/2026"),
    ];
    let ([vendor, version, date], strings) = strings(plan, defaults);
    let is_uefi = plan.has_firmware() && !plan.has_bios();
    let kind = FIRMWARE_VIRTUAL | if is_uefi { FIRMWARE_UEFI } else { 0 };
    // Maker, version, segment, date, size in ROM, characteristics and their extension, releases.
    let mut fields = vec![vendor, version, 0, 0, date, 0];
    fields.extend_from_slice(&FIRMWARE_UNSAID.to_le_bytes());
    fields.extend_from_slice(&[0, kind, 0xff, 0xff, 0xff, 0xff, 0, 0]);
    structure(tables, (FIRMWARE, 0), &fields, &strings);
}

fn system(tables: &mut Vec<u8>, plan: &MachinePlan) {
    let uuid = plan.config.uuid;
    let serial = if uuid == [0; 16] {
        String::new()
    } else {
        uuid_text(uuid)
    };
    let product = match plan.shows_vmware() {
        true => VMWARE_PRODUCT,
        false => PRODUCT,
    };
    let defaults = [
        ("sys_vendor", MAKER),
        ("product_name", product),
        ("product_version", VERSION),
        ("product_serial", serial.as_str()),
        ("product_sku", ""),
        ("product_family", ""),
    ];
    let ([first @ .., sku, family], strings) = strings(plan, defaults);
    let uuid = match plan.config.vmware_uuid_order {
        true => uuid,
        false => uuid_fields(uuid),
    };
    let fields = [&first[..], &uuid, &[WAKE_UP_SWITCH, sku, family]].concat();
    structure(tables, (SYSTEM, 0), &fields, &strings);
}

/// A machine has a board only if one of its strings is set.
fn board(tables: &mut Vec<u8>, plan: &MachinePlan) {
    let keys = [
        "board_vendor",
        "board_name",
        "board_version",
        "board_serial",
        "board_asset_tag",
    ];
    let (numbers, strings) = strings(plan, keys.map(|key| (key, "")));
    if !strings.is_empty() {
        let [low, high] = handle((CHASSIS, 0)).to_le_bytes();
        // Features, location, enclosure, type and the number of contained objects.
        let rest = [BOARD_HOSTS_CPUS, 0, low, high, MOTHERBOARD, 0];
        structure(
            tables,
            (BOARD, 0),
            &[&numbers[..], &rest].concat(),
            &strings,
        );
    }
}

fn chassis(tables: &mut Vec<u8>, plan: &MachinePlan) {
    let defaults = [
        ("chassis_vendor", MAKER),
        ("chassis_version", ""),
        ("chassis_serial", ""),
        ("chassis_asset_tag", ""),
    ];
    let ([vendor, version, serial, asset_tag], strings) = strings(plan, defaults);
    let mut fields = vec![vendor, CHASSIS_OTHER, version, serial, asset_tag];
    fields.extend_from_slice(&CHASSIS_STATES);
    fields.extend_from_slice(&[0; 4 + 4]);
    structure(tables, (CHASSIS, 0), &fields, &strings);
}

fn oem_strings(tables: &mut Vec<u8>, plan: &MachinePlan) {
    let keys = [
        "oem_string_1",
        "oem_string_2",
        "oem_string_3",
        "oem_string_4",
    ];
    let (_, strings) = strings(plan, keys.map(|key| (key, "")));
    if !strings.is_empty() {
        structure(tables, (OEM_STRINGS, 0), &[strings.len() as u8], &strings);
    }
}

/// The sockets are those of CPUID, except for the default ones before `q35-lqx-4`.
fn processors(tables: &mut Vec<u8>, plan: &MachinePlan) {
    let vcpus = plan.config.vcpus;
    if plan.config.machine < MachineType::Q35Lqx4 && plan.config.cores_per_socket == 0 {
        return processor(tables, 0, (vcpus, vcpus), 0);
    }
    for socket in 0..plan.sockets() {
        let enabled = (0..vcpus)
            .filter(|vcpu| plan.socket_and_core(*vcpu).0 == socket)
            .count() as u8;
        processor(tables, socket, (plan.cores(), enabled), PROCESSOR_MHZ);
    }
}

fn processor(tables: &mut Vec<u8>, socket: u8, (cores, enabled): (u8, u8), mhz: u16) {
    // The cores, the enabled cores and the threads.
    let counts = [cores, enabled, cores];
    // Socket, type (central), family (other), maker, identity, version.
    let mut fields = vec![1, 3, OTHER, 2];
    fields.extend_from_slice(&[0; 8]);
    fields.push(3);
    // The voltage and the external clock are unknown. The maximum and current speed follow.
    fields.extend_from_slice(&[0; 1 + 2]);
    fields.extend_from_slice(&[mhz.to_le_bytes(); 2].concat());
    // A socket that waits for hot-added vCPUs is unpopulated.
    fields.extend_from_slice(&[if enabled > 0 { SOCKET_ENABLED } else { 0 }, OTHER]);
    fields.extend_from_slice(&[NO_HANDLE.to_le_bytes(); 3].concat());
    // Serial number, asset, part.
    fields.extend_from_slice(&[0; 3]);
    fields.extend_from_slice(&counts);
    fields.extend_from_slice(&PROCESSOR_64_BIT_CORES.to_le_bytes());
    fields.extend_from_slice(&u16::from(OTHER).to_le_bytes());
    fields.extend_from_slice(&counts.map(|count| [count, 0]).concat());
    let strings = [&format!("CPU {socket}"), MAKER, PRODUCT];
    structure(tables, (PROCESSOR, socket), &fields, &strings);
}

fn memory(tables: &mut Vec<u8>, plan: &MachinePlan) {
    let mib = plan.config.memory_mib;
    let array = handle((MEMORY_ARRAY, 0)).to_le_bytes();

    let kib = u32::try_from(mib << 10).unwrap_or(WIDE_KIB).min(WIDE_KIB);
    let wide = if kib == WIDE_KIB { mib << 20 } else { 0 };
    let mut fields = vec![OTHER];
    fields.extend_from_slice(&SYSTEM_MEMORY);
    fields.extend_from_slice(&kib.to_le_bytes());
    fields.extend_from_slice(&NO_ERROR_RECORDS.to_le_bytes());
    fields.extend_from_slice(&1u16.to_le_bytes());
    fields.extend_from_slice(&wide.to_le_bytes());
    structure(tables, (MEMORY_ARRAY, 0), &fields, &[]);

    let size = u16::try_from(mib).unwrap_or(WIDE_MIB).min(WIDE_MIB);
    let wide = if size == WIDE_MIB { mib as u32 } else { 0 };
    let mut fields = array.to_vec();
    fields.extend_from_slice(&NO_ERROR_RECORDS.to_le_bytes());
    // Widths are unknown.
    fields.extend_from_slice(&[0xff; 4]);
    fields.extend_from_slice(&size.to_le_bytes());
    // Form, set, locator, bank, type, detail (other), speed, maker, serial number, asset, part, rank.
    fields.extend_from_slice(&[DIMM, 0, 1, 0, RAM, 2, 0, 0, 0, 2, 0, 0, 0, 0]);
    fields.extend_from_slice(&wide.to_le_bytes());
    // Speed and voltages are unknown.
    fields.extend_from_slice(&[0; 8]);
    structure(tables, (MEMORY_DEVICE, 0), &fields, &["DIMM 0", MAKER]);

    for (number, range) in (0u8..).zip(&plan.ram) {
        let last = range.start + range.size - 1;
        let kib = [range.start, last].map(|at| u32::try_from(at >> 10));
        let wide = kib.iter().any(Result::is_err);
        let [start, end] = if wide {
            [u32::MAX; 2]
        } else {
            kib.map(|at| at.unwrap_or(u32::MAX))
        };
        let bytes = if wide { [range.start, last] } else { [0; 2] };
        let mut fields = [start, end].map(u32::to_le_bytes).concat();
        fields.extend_from_slice(&array);
        fields.push(1);
        fields.extend_from_slice(&bytes.map(u64::to_le_bytes).concat());
        structure(tables, (MEMORY_RANGE, number), &fields, &[]);
    }
}

/// The 64-bit entry point (§5.2.2) for tables at `address`; firmware fills that in itself.
pub fn anchor(tables: &[u8], address: u64) -> Vec<u8> {
    let mut anchor = b"_SM3_".to_vec();
    // Checksum, length, version 3.4, revision of the entry point.
    anchor.extend_from_slice(&[0, 24, 3, 4, 0, 1, 0]);
    anchor.extend_from_slice(&(tables.len() as u32).to_le_bytes());
    anchor.extend_from_slice(&address.to_le_bytes());
    anchor[5] = checksum(&anchor);
    anchor
}

/// The 32-bit entry point (§5.2.1), the only one that Windows finds on a BIOS machine. SeaBIOS fills
/// in the address, and corrects the sizes and checksums after adding its own structure.
pub fn anchor_32(tables: &[u8]) -> Vec<u8> {
    let (mut count, mut largest, mut rest) = (0u16, 0, tables);
    while let [_, length, ..] = rest {
        let strings = rest.get(usize::from(*length)..).unwrap_or_default();
        let end = strings.windows(2).position(|pair| pair == [0, 0]);
        let size = end.map_or(rest.len(), |end| usize::from(*length) + end + 2);
        (count, largest, rest) = (count + 1, largest.max(size), &rest[size..]);
    }
    let mut anchor = b"_SM_".to_vec();
    // Checksum, length, version 2.8.
    anchor.extend_from_slice(&[0, 31, 2, 8]);
    anchor.extend_from_slice(&(largest as u16).to_le_bytes());
    // Revision of the entry point and its five bytes.
    anchor.extend_from_slice(&[0; 6]);
    anchor.extend_from_slice(b"_DMI_\0");
    anchor.extend_from_slice(&(tables.len() as u16).to_le_bytes());
    anchor.extend_from_slice(&[0; 4]);
    anchor.extend_from_slice(&count.to_le_bytes());
    anchor.push(0x28);
    anchor[21] = checksum(&anchor[16..]);
    anchor[4] = checksum(&anchor);
    anchor
}

fn checksum(bytes: &[u8]) -> u8 {
    bytes.iter().fold(0, |sum, byte| sum.wrapping_sub(*byte))
}

/// Puts entry point and tables into memory.
pub fn write(memory: &GuestMemory, plan: &MachinePlan) -> Result<(), SmbiosError> {
    let (tables, at) = (tables(plan), layout::SMBIOS + TABLES_OFFSET);
    if at + tables.len() as u64 > layout::GENERATION {
        return Err(SmbiosError::Room);
    }
    memory.write_slice(&anchor(&tables, at), GuestAddress(layout::SMBIOS))?;
    Ok(memory.write_slice(&tables, GuestAddress(at))?)
}

/// The first three fields of a UUID are numbers, little endian (§7.2.1).
fn uuid_fields(uuid: [u8; 16]) -> [u8; 16] {
    let mut fields = uuid;
    fields[..4].reverse();
    fields[4..6].reverse();
    fields[6..8].reverse();
    fields
}

fn uuid_text(uuid: [u8; 16]) -> String {
    let mut text = String::with_capacity(36);
    for (at, byte) in uuid.iter().enumerate() {
        if matches!(at, 4 | 6 | 8 | 10) {
            text.push('-');
        }
        text += &format!("{byte:02x}");
    }
    text
}

fn handle((kind, number): (u8, u8)) -> u16 {
    u16::from(kind) << 8 | u16::from(number)
}

fn structure(tables: &mut Vec<u8>, name: (u8, u8), fields: &[u8], strings: &[&str]) {
    tables.extend_from_slice(&[name.0, (4 + fields.len()) as u8]);
    tables.extend_from_slice(&handle(name).to_le_bytes());
    tables.extend_from_slice(fields);
    for string in strings {
        tables.extend_from_slice(string.as_bytes());
        tables.push(0);
    }
    if strings.is_empty() {
        tables.push(0);
    }
    tables.push(0);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Boot, VmmConfig};

    fn plan(boot: Boot, memory_mib: u64) -> MachinePlan {
        MachinePlan::new(VmmConfig {
            memory_mib,
            vcpus: 3,
            uuid: std::array::from_fn(|at| at as u8 * 0x11),
            ..VmmConfig::least(boot, [3, 4, 5, 6])
        })
        .unwrap()
    }

    fn kernel() -> Boot {
        Boot::Kernel {
            kernel_fd: 10,
            initrd_fd: None,
            cmdline: String::new(),
        }
    }

    fn firmware() -> Boot {
        Boot::Firmware {
            code_fd: 10,
            vars_fd: 11,
        }
    }

    /// Each structure's formatted area, and its strings.
    fn read(tables: &[u8]) -> Vec<(Vec<u8>, String)> {
        let (mut rest, mut seen) = (tables, vec![]);
        while let [_, len, _, _, ..] = rest {
            let (fields, strings) = rest.split_at(usize::from(*len));
            let end = strings.windows(2).position(|pair| pair == [0, 0]).unwrap();
            let text = String::from_utf8(strings[..end].to_vec()).unwrap();
            seen.push((fields.to_vec(), text.replace('\0', "|")));
            rest = &strings[end + 2..];
        }
        assert!(rest.is_empty());
        seen
    }

    #[test]
    fn structures_follow_one_another_to_the_end() {
        let kinds = |plan: &MachinePlan| -> Vec<_> {
            let seen = read(&tables(plan));
            seen.iter()
                .map(|(fields, _)| (fields[0], fields[1]))
                .collect()
        };
        // The lengths that SMBIOS 3.4 gives them.
        let common = [
            (1, 27),
            (3, 21),
            (4, 48),
            (16, 23),
            (17, 40),
            (19, 31),
            (32, 11),
            (127, 4),
        ];
        assert_eq!(kinds(&plan(firmware(), 256)), common);
        let direct = [&[(0, 26)][..], &common].concat();
        assert_eq!(kinds(&plan(kernel(), 256)), direct);
        let handles: std::collections::BTreeSet<_> = read(&tables(&plan(kernel(), 8192)))
            .iter()
            .map(|(fields, _)| fields[2..4].to_vec())
            .collect();
        assert_eq!(handles.len(), 10, "each handle once");
    }

    #[test]
    fn the_machine_knows_its_uuid() {
        let seen = read(&tables(&plan(firmware(), 256)));
        let (fields, strings) = &seen[0];
        assert_eq!(
            fields[8..24],
            [
                0x33, 0x22, 0x11, 0x00, 0x55, 0x44, 0x77, 0x66, 0x88, 0x99, 0xaa, 0xbb, 0xcc, 0xdd,
                0xee, 0xff
            ]
        );
        assert!(strings.ends_with("|00112233-4455-6677-8899-aabbccddeeff"));
        let nameless = MachinePlan::new(VmmConfig::least(firmware(), [3, 4, 5, 6])).unwrap();
        assert!(read(&tables(&nameless))[0].1.ends_with(VERSION));
    }

    #[test]
    fn strings_replace_the_defaults_and_an_empty_one_is_left_out() {
        let mut plan = plan(firmware(), 256);
        plan.config.vmware_uuid_order = true;
        for (key, text) in [
            ("bios_version", "6.00"),
            ("sys_vendor", "Example, Inc."),
            ("product_version", ""),
            ("product_serial", "S 1"),
            ("product_family", "F"),
            ("board_name", "B"),
            ("chassis_asset_tag", "A"),
            ("oem_string_1", "one"),
            ("oem_string_3", "three"),
        ] {
            plan.config.smbios.insert(key.into(), text.into());
        }
        let seen = read(&tables(&plan));
        let of = |kind: u8| {
            let (fields, strings) = seen.iter().find(|it| it.0[0] == kind).unwrap();
            (&fields[4..], strings.as_str())
        };
        assert_eq!(of(FIRMWARE).1, "limiquantix|6.00|01/01/2026");
        let system = [&[1, 2, 0, 3][..], &plan.config.uuid, &[6, 0, 4]].concat();
        let strings = "Example, Inc.|Virtual Machine|S 1|F";
        assert_eq!(of(SYSTEM), (&system[..], strings));
        assert_eq!(of(BOARD), (&[0, 1, 0, 0, 0, 1, 0, 0, 3, 10, 0][..], "B"));
        assert_eq!(of(CHASSIS).0[..5], [1, 1, 0, 0, 2]);
        assert_eq!(of(OEM_STRINGS), (&[2][..], "one|three"));
    }

    /// The bytes are those of version 0.5.0.
    #[test]
    fn the_default_strings_keep_their_numbers() {
        let seen = read(&tables(&plan(kernel(), 256)));
        let firmware = b"\0\x1a\0\0\x01\x02\0\0\x03\0\x08\0\0\0\0\0\0\0\0\x10\xff\xff\xff\xff\0\0";
        assert_eq!(seen[0].0, firmware);
        assert_eq!(seen[0].1, format!("limiquantix|{VERSION}|01/01/2026"));
        assert_eq!(seen[1].0[..8], [1, 27, 0, 1, 1, 2, 3, 4]);
        assert_eq!(seen[1].0[24..], [6, 0, 0]);
        let chassis = b"\x03\x15\0\x03\x01\x01\0\0\0\x03\x03\x03\x02\0\0\0\0\0\0\0\0";
        assert_eq!(seen[2], (chassis.to_vec(), MAKER.to_owned()));
    }

    #[test]
    fn each_socket_has_a_structure_and_the_most_fit_their_area() {
        let mut plan = plan(kernel(), 256);
        (plan.config.vcpus_max, plan.config.cores_per_socket) = (6, 2);
        let sockets = read(&tables(&plan)).into_iter();
        let sockets = sockets.filter(|it| it.0[0] == PROCESSOR);
        let sockets = Vec::from_iter(sockets.map(|(it, _)| [it[0x18], it[0x23], it[0x24]]));
        assert_eq!(sockets, [[0x41, 2, 2], [0x41, 2, 1], [0, 2, 0]]);
        (plan.config.vcpus_max, plan.config.cores_per_socket) = (128, 1);
        write(&crate::memory::create(&plan.ram).unwrap(), &plan).unwrap();
    }

    #[test]
    fn processors_and_memory_are_told() {
        let seen = read(&tables(&plan(kernel(), 8192)));
        let of = |kind: u8| -> Vec<&[u8]> {
            let of = seen.iter().filter(|(fields, _)| fields[0] == kind);
            of.map(|(fields, _)| &fields[..]).collect()
        };
        let cpu = of(PROCESSOR)[0];
        assert_eq!(
            (cpu[0x18], cpu[0x23], cpu[0x24], cpu[0x25]),
            (0x41, 3, 3, 3)
        );
        assert_eq!(cpu[0x2a..0x30], [3, 0, 3, 0, 3, 0]);
        assert_eq!(of(MEMORY_ARRAY)[0][7..11], (8u32 << 20).to_le_bytes());
        assert_eq!(of(MEMORY_DEVICE)[0][0xc..0xe], 8192u16.to_le_bytes());
        let ranges: Vec<_> = of(MEMORY_RANGE)
            .iter()
            .map(|range| [4, 8].map(|at| range[at..at + 4].to_vec()))
            .map(|range| range.map(|kib| u32::from_le_bytes(kib.try_into().unwrap())))
            .collect();
        assert_eq!(ranges, [[0, (3 << 20) - 1], [4 << 20, (9 << 20) - 1]]);

        let seen = read(&tables(&plan(kernel(), 1 << 20)));
        let device = seen.iter().find(|(fields, _)| fields[0] == MEMORY_DEVICE);
        let device = &device.unwrap().0;
        assert_eq!(device[0xc..0xe], [0xff, 0x7f]);
        assert_eq!(device[0x1c..0x20], (1u32 << 20).to_le_bytes());
    }

    #[test]
    fn the_32_bit_entry_point_counts_the_structures() {
        let tables = tables(&plan(firmware(), 256));
        let anchor = anchor_32(&tables);
        let word = |at: usize| usize::from(u16::from_le_bytes([anchor[at], anchor[at + 1]]));
        let structures = read(&tables);
        let sizes = structures.iter().map(|it| it.0.len() + it.1.len() + 2);
        assert_eq!((anchor.len(), anchor[5]), (31, 31));
        assert_eq!(
            [word(8), word(22), word(28)],
            [sizes.max().unwrap(), tables.len(), structures.len()]
        );
        assert_eq!([checksum(&anchor), checksum(&anchor[16..])], [0, 0]);
    }

    #[test]
    fn the_entry_point_is_where_it_is_searched_and_sums_to_zero() {
        let plan = plan(kernel(), 256);
        let memory = crate::memory::create(&plan.ram).unwrap();
        write(&memory, &plan).unwrap();
        let read = |at: u64, len: usize| {
            let mut bytes = vec![0; len];
            memory.read_slice(&mut bytes, GuestAddress(at)).unwrap();
            bytes
        };
        let anchor = read(0xf_0000, 24);
        assert_eq!(anchor[..5], *b"_SM3_");
        let sum = anchor.iter().fold(0u8, |sum, byte| sum.wrapping_add(*byte));
        assert_eq!(sum, 0);
        let tables = tables(&plan);
        assert_eq!(anchor[12..16], (tables.len() as u32).to_le_bytes());
        let at = u64::from_le_bytes(anchor[16..].try_into().unwrap());
        assert_eq!(read(at, tables.len()), tables);
    }

    #[test]
    fn the_fourth_machine_type_has_a_socket_with_a_speed_for_each_node() {
        let sockets = |machine| {
            let config = VmmConfig {
                machine,
                numa_nodes: 2,
                vcpus_max: 8,
                ..plan(firmware(), 256).config
            };
            let seen = read(&tables(&MachinePlan::new(config).unwrap())).into_iter();
            let sockets = seen.filter(|(fields, _)| fields[0] == PROCESSOR);
            Vec::from_iter(sockets.map(|(fields, strings)| {
                let mhz = [0x14, 0x16].map(|at| u16::from_le_bytes([fields[at], fields[at + 1]]));
                format!("{} {mhz:?} {:?}", &strings[..5], &fields[0x23..0x26])
            }))
        };
        assert_eq!(sockets(MachineType::Q35Lqx3), ["CPU 0 [0, 0] [3, 3, 3]"]);
        let expected = [
            "CPU 0 [2000, 2000] [4, 2, 4]",
            "CPU 1 [2000, 2000] [4, 1, 4]",
        ];
        assert_eq!(sockets(MachineType::Q35Lqx4), expected);
    }
}
