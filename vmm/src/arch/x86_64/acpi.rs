//! ACPI tables from the machine plan (ACPI 6.5).
//!
//! ```text
//! RSDP ─ XSDT ─┬─ FADT ─┬─ DSDT  \_S5, PCI0 with its windows, COM1, RTC, what the board reserves
//!              ├─ MADT  └─ FACS
//!              ├─ MCFG
//!              ├─ TPM2, where there is one
//!              └─ SRAT, SLIT where there are nodes, or memory can come
//! ```
//! There is a `_PRT` only if PCI functions have interrupt pins. The power button is the fixed-feature one. A kernel that is
//! booted directly is told of no CMOS clock and no PM timer: it has KVM's clock, and would look at them with 150 exits.
//!
//! For a direct boot [`write`] puts them into guest memory. Firmware places them itself and patches what depends on the
//! place, so [`Tables`] remembers where that is.

use std::ops::Range;

use acpi_tables::aml::{self, AddressSpace, AddressSpaceCacheable};
use acpi_tables::fadt::{FADTBuilder, Flags};
use acpi_tables::gas::{AccessSize, AddressSpace as GasSpace, GAS};
use acpi_tables::sdt::Sdt;
use acpi_tables::{Aml, facs::FACS, mcfg::MCFG, rsdp::Rsdp, xsdt::XSDT};
use vm_memory::{Bytes, GuestAddress};

use super::acpi_slots::{self, Raw};
use super::{acpi_cpus, acpi_intx, generation, layout};
use crate::config::MachineType;
use crate::devices::display::vga;
use crate::devices::i8042::{COMMAND_PORT, controller};
use crate::devices::power::SLEEP_TYPE_OFF;
use crate::devices::rtc_timer;
use crate::devices::tpm::crb;
use crate::devices::vmware;
use crate::machine::MachinePlan;
use crate::memory::GuestMemory;

pub(super) const OEM: [u8; 6] = *b"LQX   ";
pub(super) const TABLE: [u8; 8] = *b"Q35LQX1 ";
pub(super) const REVISION: u32 = 1;

/// IA-PC boot architecture: legacy devices (COM1, RTC) yes, 8042 see below, VGA no, ASPM control no (ACPI 6.5 §5.2.9.3).
const BOOT_ARCHITECTURE: u16 = 1 | NO_VGA | 1 << 4;
/// The guest must not probe for a VGA adapter.
const NO_VGA: u16 = 1 << 2;
/// And there is no CMOS clock.
const NO_CMOS_CLOCK: u16 = 1 << 5;
/// There is an 8042, with keyboard and mouse.
const BOOT_8042: u16 = 1 << 1;

/// The tables do not fit.
#[derive(Debug, thiserror::Error)]
#[error("the ACPI tables do not fit into their area of guest memory")]
pub struct AcpiError;

/// Each table begins at a multiple of this, which is what the FACS needs.
pub const ALIGN: u64 = 64;
/// In the FADT: X_FIRMWARE_CTRL and X_DSDT (ACPI 6.5 table 5.9).
const FADT_POINTERS: [usize; 2] = [132, 140];
/// What each table begins with.
const SDT_HEADER: usize = 36;
/// In the XSDT: its entries.
const XSDT_ENTRIES: usize = SDT_HEADER;
/// In the RSDP: XsdtAddress.
pub const RSDP_POINTER: usize = 24;

/// Where configuration space can be.
const DECODED: Range<u64> =
    layout::FIRMWARE_ECAM_MIN..layout::FIRMWARE_MMIO32_END - layout::FIRMWARE_ECAM_SIZE;

/// Where in the guest's address space PCI is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PciPlaces {
    /// Configuration space of bus 0.
    pub ecam: u64,
    /// The 32-bit memory window.
    pub window: u64,
    /// Bytes of the window.
    pub window_size: u64,
    /// The 64-bit memory window.
    pub window64: u64,
    /// Bytes of that.
    pub window64_size: u64,
    /// The highest bus.
    pub last_bus: u8,
}

impl PciPlaces {
    /// Where the direct boot has it.
    pub fn direct(plan: &MachinePlan) -> Self {
        Self {
            ecam: layout::ECAM,
            window: layout::MMIO32,
            window_size: layout::MMIO32_SIZE,
            window64: plan.mmio64,
            window64_size: layout::MMIO64_SIZE,
            last_bus: plan.last_bus(),
        }
    }

    /// Where firmware has it that has put the configuration space at `ecam`, and the BARs above RAM into `bars`: the
    /// 32-bit window is the larger of the spaces below and above the one, the 64-bit window contains the others.
    pub fn around(plan: &MachinePlan, ecam: u64, bars: Option<Range<u64>>, last_bus: u8) -> Self {
        // The guest may put it anywhere; this much of it is promised to work.
        let ecam = if DECODED.contains(&ecam) {
            ecam
        } else {
            layout::ECAM
        };
        let above = ecam + layout::FIRMWARE_ECAM_SIZE;
        let (window, end) = if ecam >= layout::ECAM {
            (layout::MMIO32, ecam)
        } else {
            (above, plan.firmware_mmio32_end())
        };
        let bars = bars.unwrap_or(plan.mmio64..plan.mmio64);
        let window64 = bars.start - bars.start % layout::MMIO64_ALIGN;
        let end64 = bars.end.next_multiple_of(layout::MMIO64_ALIGN);
        Self {
            ecam,
            window,
            window_size: end.saturating_sub(window),
            window64,
            window64_size: layout::MMIO64_SIZE.max(end64 - window64),
            last_bus,
        }
    }
}

/// All tables but the root pointer, for one place in memory.
#[derive(Debug, Clone, Default)]
pub struct Tables {
    base: u64,
    /// Their bytes, from that place on.
    pub bytes: Vec<u8>,
    /// Offset and length of each one that has a checksum (ACPI 6.5 §5.2.6: at offset 9).
    pub summed: Vec<(usize, usize)>,
    /// Offsets of the eight-byte pointers to others of them.
    pub pointers: Vec<usize>,
    /// Offset of the four-byte address of the state's generation, if that is told.
    pub generation: Option<usize>,
    /// The root pointer.
    pub rsdp: Vec<u8>,
}

impl Tables {
    /// The tables of `plan`, to be at `base`, with the page of the state's generation at `generation`.
    pub fn new(plan: &MachinePlan, places: PciPlaces, base: u64, generation: u64) -> Self {
        let mut tables = Self {
            base,
            ..Self::default()
        };
        let told = plan.config.generation_id.is_some();
        let (dsdt, at) = dsdt(plan, places, told.then_some(generation));
        let dsdt = tables.add(dsdt.as_slice());
        tables.generation = at.map(|at| (dsdt - tables.base) as usize + at);
        let facs = tables.put(&bytes(&FACS::new()));
        let fadt = tables.add(&bytes(&fadt(dsdt, facs, plan)));
        tables.point(fadt, &FADT_POINTERS);
        let madt = tables.add(madt(plan).as_slice());
        let mut mcfg = MCFG::new(OEM, TABLE, REVISION);
        mcfg.add_ecam(places.ecam, 0, 0, places.last_bus);
        let mcfg = tables.add(&bytes(&mcfg));
        let mut named = vec![fadt, madt, mcfg];
        if plan.config.tpm.is_some() {
            named.push(tables.add(tpm2().as_slice()));
        }
        for table in [acpi_cpus::affinity(plan), acpi_cpus::distances(plan)] {
            named.extend(table.map(|table| tables.add(table.as_slice())));
        }
        let mut xsdt = XSDT::new(OEM, TABLE, REVISION);
        for table in &named {
            xsdt.add_entry(*table);
        }
        let xsdt = tables.add(&bytes(&xsdt));
        let fields: Vec<_> = (0..named.len()).map(|at| XSDT_ENTRIES + at * 8).collect();
        tables.point(xsdt, &fields);
        tables.rsdp = bytes(&Rsdp::new(OEM, xsdt));
        tables
    }

    fn add(&mut self, table: &[u8]) -> u64 {
        let address = self.put(table);
        self.summed
            .push(((address - self.base) as usize, table.len()));
        address
    }

    fn put(&mut self, table: &[u8]) -> u64 {
        let at = self.bytes.len().next_multiple_of(ALIGN as usize);
        self.bytes.resize(at, 0);
        self.bytes.extend_from_slice(table);
        self.base + at as u64
    }

    fn point(&mut self, table: u64, fields: &[usize]) {
        let at = (table - self.base) as usize;
        self.pointers.extend(fields.iter().map(|field| at + field));
    }
}

/// Writes all tables and returns the address of the root pointer.
pub fn write(memory: &GuestMemory, plan: &MachinePlan) -> Result<u64, AcpiError> {
    let base = layout::ACPI + ALIGN;
    let tables = Tables::new(plan, PciPlaces::direct(plan), base, layout::GENERATION);
    if base + tables.bytes.len() as u64 > layout::ACPI_END {
        return Err(AcpiError);
    }
    let generation = plan.config.generation_id.map(generation::page);
    let generation = generation.unwrap_or_default();
    for (bytes, address) in [
        (&tables.rsdp, layout::ACPI),
        (&tables.bytes, base),
        (&generation, layout::GENERATION),
    ] {
        memory
            .write_slice(bytes, GuestAddress(address))
            .map_err(|_| AcpiError)?;
    }
    Ok(layout::ACPI)
}

fn bytes(table: &dyn Aml) -> Vec<u8> {
    let mut bytes = Vec::new();
    table.to_aml_bytes(&mut bytes);
    bytes
}

fn fadt(dsdt: u64, facs: u64, plan: &MachinePlan) -> acpi_tables::fadt::FADT {
    let io = |offset: u16, bits: u8, access| {
        GAS::new(
            GasSpace::SystemIo,
            bits,
            0,
            access,
            u64::from(layout::PM_PORT + offset),
        )
    };
    let mut fadt = FADTBuilder::new(OEM, TABLE, REVISION)
        .dsdt_64(dsdt)
        .firmware_ctrl_64(facs)
        .flag(Flags::Wbinvd)
        .flag(Flags::ProcC1)
        // There is no sleep button; the power button is the fixed one, which its flag would deny.
        .flag(Flags::SlpButton)
        .flag(Flags::ResetRegSup)
        .flag(Flags::TmrValExt);
    fadt.sci_int = (layout::SCI_GSI as u16).into();
    fadt.pm1a_evt_blk = u32::from(layout::PM_PORT).into();
    fadt.pm1a_cnt_blk = u32::from(layout::PM_PORT + 4).into();
    (fadt.pm1_evt_len, fadt.pm1_cnt_len) = (4, 2);
    fadt.x_pm1a_evt_blk = io(0, 32, AccessSize::WordAccess);
    fadt.x_pm1a_cnt_blk = io(4, 16, AccessSize::WordAccess);
    fadt.reset_reg = GAS::new(
        GasSpace::SystemIo,
        8,
        0,
        AccessSize::ByteAccess,
        u64::from(layout::RESET_PORT),
    );
    fadt.reset_value = layout::RESET_VALUE;
    // C2 and C3 do not exist: latencies above 100 and 1000 microseconds say so.
    fadt.p_lvl2_lat = 0xfff.into();
    fadt.p_lvl3_lat = 0xfff.into();
    let mut boot_architecture = BOOT_ARCHITECTURE;
    if plan.has_keyboard() {
        boot_architecture |= BOOT_8042;
    }
    if plan.has_vga() {
        boot_architecture &= !NO_VGA;
    }
    if plan.has_firmware() {
        fadt.pm_tmr_blk = u32::from(layout::PM_PORT + 8).into();
        fadt.pm_tmr_len = 4;
        fadt.x_pm_tmr_blk = io(8, 32, AccessSize::DwordAccess);
        // Where the century is in the CMOS clock.
        fadt.century = crate::devices::rtc::CENTURY;
    } else {
        boot_architecture |= NO_CMOS_CLOCK;
    }
    if !plan.ports.is_empty() || plan.vcpus_come() || plan.can_change_generation_id() {
        acpi_slots::declare(&mut fadt);
    }
    fadt.iapc_boot_arch = boot_architecture.into();
    fadt.finalize()
}

/// The interrupt controllers (ACPI 6.5 §5.2.12). ISA interrupts are identity mapped, but the SCI is level triggered.
fn madt(plan: &MachinePlan) -> Sdt {
    let mut madt = Sdt::new(*b"APIC", 44, 5, OEM, TABLE, REVISION);
    madt.write_u32(36, layout::LAPIC);
    // PCAT_COMPAT: there are two 8259s as well.
    madt.write_u32(40, 1);
    for vcpu in 0..plan.vcpus_max() {
        madt.append_slice(&acpi_cpus::local_apic(plan, vcpu));
    }
    madt.append_slice(
        &[
            &[1, 12, 0, 0][..],
            &layout::IOAPIC.to_le_bytes(),
            &0u32.to_le_bytes(),
        ]
        .concat(),
    );
    let active_high_level = 0b1101u16.to_le_bytes();
    let sci = layout::SCI_GSI.to_le_bytes();
    madt.append_slice(&[&[2, 10, 0, sci[0]][..], &sci, &active_high_level].concat());
    // NMI on LINT1 of every processor.
    madt.append_slice(&[4, 6, 0xff, 0, 0, 1]);
    madt
}

/// Where the TPM is (TCG ACPI Specification 1.4 §7.3): a client's, started by its own register. There is no log beside
/// the one that UEFI firmware hands over.
fn tpm2() -> Sdt {
    const CLIENT: u32 = 0;
    const BY_REGISTER: u32 = 7;
    const PARAMETERS: usize = 12;
    let mut table = Sdt::new(*b"TPM2", SDT_HEADER as u32, 4, OEM, TABLE, REVISION);
    let numbers = [CLIENT.to_le_bytes(), BY_REGISTER.to_le_bytes()];
    let [class, method] = &numbers;
    let area = crb::CONTROL_AREA.to_le_bytes();
    table.append_slice(&[class, &area[..], method, &[0; PARAMETERS]].concat());
    table
}

/// The table, and where in it the address of the state's generation is.
fn dsdt(plan: &MachinePlan, places: PciPlaces, generation: Option<u64>) -> (Sdt, Option<usize>) {
    let mut aml = Vec::new();
    let off = SLEEP_TYPE_OFF;
    aml::Name::new(
        "_S5_".into(),
        &aml::Package::new(vec![&off, &off, &0u8, &0u8]),
    )
    .to_aml_bytes(&mut aml);

    let bus = AddressSpace::<u16>::new_bus_number(0, u16::from(places.last_bus));
    let config_ports = aml::IO::new(layout::PCI_CONFIG_PORT, layout::PCI_CONFIG_PORT, 1, 8);
    let mmio32 = AddressSpace::<u32>::new_memory(
        AddressSpaceCacheable::NotCacheable,
        true,
        places.window as u32,
        (places.window + places.window_size - 1) as u32,
        None,
    );
    let mmio64 = AddressSpace::<u64>::new_memory(
        AddressSpaceCacheable::NotCacheable,
        true,
        places.window64,
        places.window64 + places.window64_size - 1,
        None,
    );
    let vga_ports = AddressSpace::<u16>::new_io(vga::PORT, vga::PORT + vga::PORTS - 1, None);
    let vga_memory = AddressSpace::<u32>::new_memory(
        AddressSpaceCacheable::Cacheable,
        true,
        vga::WINDOW.start as u32,
        vga::WINDOW.end as u32 - 1,
        None,
    );
    let mut windows: Vec<&dyn Aml> = vec![&bus, &config_ports, &mmio32, &mmio64];
    let io = AddressSpace::<u16>::new_io(layout::PCI_IO_PORT, u16::MAX, None);
    if plan.has_io_window() {
        windows.push(&io);
    }
    if plan.has_vga() {
        windows.push(&vga_ports);
        windows.push(&vga_memory);
    }
    aml::Device::new(
        "_SB_.PCI0".into(),
        vec![
            &aml::Name::new("_HID".into(), &aml::EISAName::new("PNP0A08")),
            &aml::Name::new("_CID".into(), &aml::EISAName::new("PNP0A03")),
            &aml::Name::new("_UID".into(), &0u8),
            &aml::Name::new("_SEG".into(), &0u8),
            &aml::Name::new("_BBN".into(), &0u8),
            // Memory accesses are coherent.
            &aml::Name::new("_CCA".into(), &1u8),
            &aml::Name::new("_CRS".into(), &aml::ResourceTemplate::new(windows)),
        ],
    )
    .to_aml_bytes(&mut aml);
    if plan.has_intx() {
        acpi_intx::describe(&mut aml);
    }
    if !plan.ports.is_empty() {
        pci_capabilities(&mut aml, plan.config.machine);
        let root_slots = Vec::from_iter(plan.ejectable().into_values());
        acpi_slots::describe(&mut aml, &plan.ports, &plan.physical_slots(), &root_slots);
    }
    acpi_slots::describe_fixed(&mut aml, plan);
    super::acpi_names::describe(&mut aml, plan);
    if plan.vcpus_come() {
        acpi_cpus::describe(&mut aml, plan);
    }

    // Linux trusts the MCFG only where the board reserves the area too.
    let ecam = aml::Memory32Fixed::new(
        true,
        places.ecam as u32,
        layout::ecam_size(places.last_bus) as u32,
    );
    let pm = aml::IO::new(layout::PM_PORT, layout::PM_PORT, 1, layout::PM_PORTS as u8);
    let slots = acpi_slots::resource();
    let cpus = acpi_cpus::resource(plan.cpu_events_port());
    let mut reserved: Vec<&dyn Aml> = vec![&ecam, &pm];
    if !plan.ports.is_empty() {
        reserved.push(&slots);
    }
    if plan.vcpus_come() {
        reserved.push(&cpus);
    }
    let backdoor = aml::IO::new(vmware::PORT, vmware::PORT, 1, vmware::PORTS.count() as u8);
    if plan.reserves_backdoor() {
        reserved.push(&backdoor);
    }
    device(&mut aml, "_SB_.MBRD", "PNP0C02", &reserved);
    let ports = aml::IO::new(layout::COM1_PORT, layout::COM1_PORT, 1, 8);
    let interrupt = aml::Interrupt::new(true, true, false, false, layout::COM1_GSI);
    device(&mut aml, "_SB_.COM1", "PNP0501", &[&ports, &interrupt]);
    if plan.has_keyboard() {
        let data = aml::IO::new(controller::DATA_PORT, controller::DATA_PORT, 1, 1);
        let command = aml::IO::new(COMMAND_PORT, COMMAND_PORT, 1, 1);
        let keys = aml::Interrupt::new(true, true, false, false, controller::KEYBOARD_GSI);
        let resources: [&dyn Aml; 3] = [&data, &command, &keys];
        device(&mut aml, "_SB_.KBD0", "PNP0303", &resources);
        let motion = aml::Interrupt::new(true, true, false, false, controller::MOUSE_GSI);
        device(&mut aml, "_SB_.MOU0", "PNP0F13", &[&motion]);
    }
    if plan.has_firmware() {
        let ports = aml::IO::new(0x70, 0x70, 1, 2);
        // The short descriptor of an ISA interrupt (ACPI 6.5 §6.4.2.1).
        let [low, high] = (1u16 << rtc_timer::GSI).to_le_bytes();
        let resources: [&dyn Aml; 2] = [&ports, &Raw(&[0x22, low, high])];
        let count = 1 + usize::from(plan.has_legacy_interrupts());
        device(&mut aml, "_SB_.RTC0", "PNP0B00", &resources[..count]);
    }

    if plan.config.tpm.is_some() {
        let registers = aml::Memory32Fixed::new(true, crb::BASE as u32, crb::SIZE as u32);
        aml::Device::new(
            "_SB_.TPM0".into(),
            vec![
                &aml::Name::new("_HID".into(), &"MSFT0101"),
                &aml::Name::new("_UID".into(), &0u8),
                // Present, decoding, shown, working.
                &aml::Name::new("_STA".into(), &0xfu8),
                &aml::Name::new("_CRS".into(), &aml::ResourceTemplate::new(vec![&registers])),
            ],
        )
        .to_aml_bytes(&mut aml);
    }

    let generation = generation.map(|page| {
        let address = page + generation::OFFSET;
        SDT_HEADER + generation::describe(&mut aml, address as u32, plan.config.machine)
    });
    if plan.can_change_generation_id() {
        generation::describe_event(&mut aml);
    }
    let mut dsdt = Sdt::new(*b"DSDT", SDT_HEADER as u32, 6, OEM, TABLE, REVISION);
    dsdt.append_slice(&aml);
    (dsdt, generation)
}

/// `_OSC` of the PCI root (PCI Firmware 3.3 §4.5): the guest may have of PCI Express what it asks for, but no hot-plug
/// (bits 0 and 1): that is ACPI's, which takes out a device at once.
fn pci_capabilities(aml: &mut Vec<u8>, machine: MachineType) {
    const GRANTED: u32 = 0x1c;
    const REVISION: u8 = 1;
    const UNKNOWN_UUID: u8 = 1 << 2;
    const UNKNOWN_REVISION: u8 = 1 << 3;
    const MASKED: u8 = 1 << 4;
    let [uuid, revision, buffer] = [0, 1, 3].map(aml::Arg);
    let (asked, control) = (aml::Local(0), aml::Path::new("CTRL"));
    let status = aml::Path::new("STAT");
    let tell = |bit: u8| -> Vec<u8> { bytes(&aml::Or::new(&status, &status, &bit)) };
    let told = [UNKNOWN_UUID, UNKNOWN_REVISION, MASKED].map(tell);
    let [unknown_uuid, unknown_revision, masked] = told.each_ref().map(|it| Raw(it));
    // CreateDWordField: buffer, byte index, name.
    let fields = [
        aml::CreateDWordField::new(&status, &buffer, &0u8),
        aml::CreateDWordField::new(&control, &buffer, &8u8),
    ];
    // A call with another UUID may pass a buffer that is too short for the control field.
    let (control_field, nothing) = (bytes(&fields[1]), Vec::new());
    let [always, if_ours] = match machine {
        MachineType::Q35Lqx1 => [Raw(&control_field), Raw(&nothing)],
        _ => [Raw(&nothing), Raw(&control_field)],
    };
    let ours = aml::Uuid::new("33db4d5b-1ff7-401c-9657-7441c03dd766");
    aml::Method::new(
        "_SB_.PCI0._OSC".into(),
        4,
        true,
        vec![
            &fields[0],
            &always,
            &aml::If::new(
                &aml::Equal::new(&uuid, &ours),
                vec![
                    &if_ours,
                    &aml::Store::new(&asked, &control),
                    &aml::And::new(&control, &control, &GRANTED),
                    &aml::If::new(
                        &aml::NotEqual::new(&revision, &REVISION),
                        vec![&unknown_revision],
                    ),
                    &aml::If::new(&aml::NotEqual::new(&asked, &control), vec![&masked]),
                ],
            ),
            &aml::Else::new(vec![&unknown_uuid]),
            &aml::Return::new(&buffer),
        ],
    )
    .to_aml_bytes(aml);
}

fn device(aml: &mut Vec<u8>, path: &str, id: &str, resources: &[&dyn Aml]) {
    aml::Device::new(
        path.into(),
        vec![
            &aml::Name::new("_HID".into(), &aml::EISAName::new(id)),
            &aml::Name::new("_UID".into(), &1u8),
            &aml::Name::new(
                "_CRS".into(),
                &aml::ResourceTemplate::new(resources.to_vec()),
            ),
        ],
    )
    .to_aml_bytes(aml);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Boot, VmmConfig};
    use crate::machine::RamRange;

    fn plan(vcpus: u8) -> MachinePlan {
        let boot = Boot::Kernel {
            kernel_fd: 10,
            initrd_fd: None,
            cmdline: String::new(),
        };
        MachinePlan::new(VmmConfig {
            memory_mib: 64,
            vcpus,
            ..VmmConfig::least(boot, [3, 4, 5, 6])
        })
        .unwrap()
    }

    #[test]
    fn a_keyboard_is_declared_exactly_where_there_is_one() {
        for display_fd in [None, Some(9)] {
            let asked = plan(1).config;
            let plan = MachinePlan::new(VmmConfig {
                display_fd,
                ..asked
            })
            .unwrap();
            let tables = Tables::new(&plan, PciPlaces::direct(&plan), 0, 0);
            let has = |id: u32| {
                let id = id.to_be_bytes();
                tables.bytes.windows(4).any(|bytes| bytes == id)
            };
            // EISA identifiers: PNP0303 and PNP0F13.
            let there = display_fd.is_some();
            assert_eq!((has(0x41d0_0303), has(0x41d0_0f13)), (there, there));
            let fadt = tables.bytes.windows(4).position(|bytes| bytes == b"FACP");
            let boot = tables.bytes[fadt.unwrap() + 109];
            assert_eq!(boot & 2 != 0, there);
        }
    }

    #[test]
    fn every_table_is_reachable_named_and_sums_to_zero() {
        for vcpus in [1, crate::config::VCPUS_MAX] {
            let memory = crate::memory::create(&[RamRange {
                start: 0,
                size: 1 << 20,
            }])
            .unwrap();
            let root = write(&memory, &plan(vcpus)).unwrap();
            let read = |at: u64, len: usize| {
                let mut bytes = vec![0u8; len];
                memory.read_slice(&mut bytes, GuestAddress(at)).unwrap();
                bytes
            };
            let table = |at: u64| {
                let len = u32::from_le_bytes(read(at + 4, 4).try_into().unwrap());
                let bytes = read(at, len as usize);
                assert_eq!(
                    bytes.iter().fold(0u8, |sum, b| sum.wrapping_add(*b)),
                    0,
                    "{:?}",
                    &bytes[..4]
                );
                bytes
            };
            let rsdp = read(root, 36);
            assert_eq!(&rsdp[..8], b"RSD PTR ");
            assert_eq!(rsdp.iter().fold(0u8, |sum, b| sum.wrapping_add(*b)), 0);
            let xsdt = table(u64::from_le_bytes(rsdp[24..32].try_into().unwrap()));
            let mut names = vec![];
            for pointer in xsdt[36..].chunks(8) {
                let found = table(u64::from_le_bytes(pointer.try_into().unwrap()));
                names.push(String::from_utf8(found[..4].to_vec()).unwrap());
                if &found[..4] == b"FACP" {
                    let dsdt = table(u64::from_le_bytes(found[140..148].try_into().unwrap()));
                    assert_eq!(&dsdt[..4], b"DSDT");
                }
                if &found[..4] == b"APIC" {
                    assert_eq!(found.len(), 44 + 8 * usize::from(vcpus) + 12 + 10 + 6);
                }
            }
            assert_eq!(names, ["FACP", "APIC", "MCFG"]);
        }
    }

    #[test]
    fn a_tpm_is_declared_exactly_where_there_is_one() {
        let fds = crate::config::TpmConfig {
            control_fd: 20,
            data_fd: 21,
        };
        for tpm in [None, Some(fds)] {
            let asked = plan(1).config;
            let plan = MachinePlan::new(VmmConfig { tpm, ..asked }).unwrap();
            let tables = Tables::new(&plan, PciPlaces::direct(&plan), 0, 0);
            let find = |name: &[u8]| {
                let mut places = tables.bytes.windows(name.len());
                places.position(|bytes| bytes == name)
            };
            assert_eq!(find(b"MSFT0101").is_some(), tpm.is_some());
            let table = find(b"TPM2");
            assert_eq!(table.is_some(), tpm.is_some());
            if let Some(at) = table {
                let table = &tables.bytes[at..];
                assert_eq!(table[4..8], 64u32.to_le_bytes());
                assert_eq!(table[40..48], 0xfed4_0040u64.to_le_bytes());
                assert_eq!(table[48..52], 7u32.to_le_bytes());
                let sum = table[..64].iter().fold(0u8, |sum, b| sum.wrapping_add(*b));
                assert_eq!(sum, 0);
                let xsdt = &tables.bytes[find(b"XSDT").unwrap()..];
                assert_eq!(xsdt[36 + 24..36 + 32], (at as u64).to_le_bytes());
                assert_eq!(tables.pointers.len(), 2 + 4);
            }
        }
    }

    /// `PM_TMR_LEN` and `IAPC_BOOT_ARCH` of the FADT, and whether the DSDT names a clock.
    fn clocks(boot: Boot) -> (u8, u16, bool) {
        let plan = MachinePlan::new(VmmConfig::least(boot, [3, 4, 5, 6])).unwrap();
        let tables = Tables::new(&plan, PciPlaces::direct(&plan), 0, 0).bytes;
        let find = |bytes: &[u8]| tables.windows(bytes.len()).position(|at| at == bytes);
        let fadt = &tables[find(b"FACP").unwrap()..];
        let arch = u16::from_le_bytes([fadt[109], fadt[110]]);
        (fadt[91], arch, find(b"RTC0").is_some())
    }

    #[test]
    fn only_firmware_is_told_of_a_cmos_clock_and_a_timer() {
        let direct = Boot::Kernel {
            kernel_fd: 10,
            initrd_fd: None,
            cmdline: String::new(),
        };
        let firmware = Boot::Firmware {
            code_fd: 10,
            vars_fd: 11,
        };
        let (len, arch, named) = clocks(direct);
        assert_eq!(
            (len, arch & NO_CMOS_CLOCK, named),
            (0, NO_CMOS_CLOCK, false)
        );
        let (len, arch, named) = clocks(firmware);
        assert_eq!((len, arch & NO_CMOS_CLOCK, named), (4, 0, true));
    }

    #[test]
    fn every_pointer_leads_to_a_table_wherever_they_are() {
        let plan = plan(2);
        let places = PciPlaces::direct(&plan);
        let here = Tables::new(&plan, places, 0, 0);
        let there = Tables::new(&plan, places, 0x1_0000, 0);
        assert_eq!(here.pointers, there.pointers);
        let mut named = vec![];
        for at in &here.pointers {
            let field = |tables: &Tables| {
                u64::from_le_bytes(tables.bytes[*at..*at + 8].try_into().unwrap())
            };
            let target = field(&here) as usize;
            assert_eq!(field(&there), 0x1_0000 + target as u64);
            named.push(here.bytes[target..target + 4].to_vec());
        }
        let expected = [b"FACS", b"DSDT", b"FACP", b"APIC", b"MCFG"];
        assert_eq!(named, expected.map(|name| name.to_vec()));
        for (at, len) in &here.summed {
            let sum = here.bytes[*at..at + len].iter();
            assert_eq!(sum.fold(0u8, |sum, byte| sum.wrapping_add(*byte)), 0);
        }
    }

    #[test]
    fn the_windows_are_beside_the_configuration_space_and_around_the_bars() {
        let plan = plan(1);
        let old = PciPlaces::around(&plan, 0xb000_0000, Some(56 << 30..(56 << 30) + 4096), 0);
        assert_eq!((old.window, old.window_size), (0xc000_0000, 0x3c00_0000));
        assert_eq!((old.window64, old.window64_size), (56 << 30, 16 << 30));
        let wide = PciPlaces::around(&plan, 0xb000_0000, Some((57 << 30) - 1..(80 << 30) + 1), 0);
        assert_eq!((wide.window64, wide.window64_size), (56 << 30, 25 << 30));
        for ecam in [layout::ECAM, 0, 0xf_f000_0000] {
            let new = PciPlaces::around(&plan, ecam, None, 0);
            assert_eq!(new, PciPlaces::direct(&plan));
        }
    }
}
