//! What ACPI says of the slots behind root ports (ACPI 6.5 §5.6.6, §6.3.3): each is a device that can be ejected, and a
//! method of the general purpose event tells its driver what has happened. The registers are those of
//! [`crate::pci::slot_events`].

use std::collections::BTreeMap;

use acpi_tables::aml::{self, FieldAccessType, FieldEntry, FieldLockRule, FieldUpdateRule};
use acpi_tables::{Aml, fadt::FADTBuilder, gas};

use super::layout;
use crate::devices::power::GPE_OFFSET;
use crate::machine::{MachinePlan, PortPlan};
use crate::pci::address;
use crate::pci::slot_events::{EVENT, PORTS};

/// What a driver is told (ACPI 6.5 §5.6.6): a port, to look what is behind it now; a slot, to let go of what is in it.
const BUS_CHECK: u8 = 0;
const EJECT_REQUEST: u8 = 3;

/// Bytes of the general purpose events' registers: one of status, one to enable.
const GPE_BYTES: u8 = 2;

/// Names the general purpose events' registers.
pub fn declare(fadt: &mut FADTBuilder) {
    let port = layout::PM_PORT + GPE_OFFSET;
    fadt.gpe0_blk = u32::from(port).into();
    fadt.gpe0_blk_len = GPE_BYTES;
    fadt.x_gpe0_blk = gas::GAS::new(
        gas::AddressSpace::SystemIo,
        8 * GPE_BYTES,
        0,
        gas::AccessSize::ByteAccess,
        u64::from(port),
    );
}

/// The ports that the registers take.
pub fn resource() -> aml::IO {
    let port = layout::SLOT_EVENTS_PORT;
    aml::IO::new(port, port, 1, PORTS as u8)
}

/// Appends a device for each slot of the root bus that has a physical slot number or an ejectable
/// device, and is not a root port. `_SB_.PCI0` must exist.
pub fn describe_fixed(code: &mut Vec<u8>, plan: &MachinePlan) {
    let ejectable = Vec::from_iter(plan.ejectable().into_values());
    // Linux numbers an ejectable slot that lacks `_SUN`, which renames its NIC. udev ignores zero.
    let mut numbers = BTreeMap::from_iter(ejectable.iter().map(|slot| (*slot, 0u16)));
    numbers.extend(plan.physical_slots());
    for (slot, number) in numbers {
        if plan.ports.iter().all(|port| port.slot != slot) {
            let address = aml::Name::new("_ADR".into(), &address::acpi(slot));
            let number = aml::Name::new("_SUN".into(), &number);
            let name = format!("_SB_.PCI0.SL{slot:02X}");
            let (register, bit) = (aml::Path::new("\\SLRQ"), 1u32 << address::device(slot));
            let report = aml::Store::new(&register, &bit);
            let eject = aml::Method::new("_EJ0".into(), 1, true, vec![&report]);
            let mut objects: Vec<&dyn Aml> = vec![&address, &number];
            if ejectable.contains(&slot) {
                objects.push(&eject);
            }
            aml::Device::new(name.as_str().into(), objects).to_aml_bytes(code);
        }
    }
}

/// Appends the slots and the event's method, which also passes on the eject requests for
/// `root_slots`. `numbers` are [`MachinePlan::physical_slots`]. `_SB_.PCI0` must exist.
pub fn describe(
    code: &mut Vec<u8>,
    ports: &[PortPlan],
    numbers: &BTreeMap<u8, u16>,
    root_slots: &[u8],
) {
    let (base, length) = (layout::SLOT_EVENTS_PORT, PORTS);
    let space = aml::OpRegionSpace::SystemIO;
    aml::OpRegion::new("SLEV".into(), space, &base, &length).to_aml_bytes(code);
    let [changed, wanted, eject] = [*b"SLIN", *b"SLRQ", *b"SLEJ"];
    let fields = [changed, wanted, eject].map(|name| FieldEntry::Named(name, 32));
    aml::Field::new(
        "SLEV".into(),
        FieldAccessType::DWord,
        FieldLockRule::NoLock,
        FieldUpdateRule::WriteAsZeroes,
        fields.to_vec(),
    )
    .to_aml_bytes(code);

    let [changed, wanted, eject] = ["\\SLIN", "\\SLRQ", "\\SLEJ"].map(aml::Path::new);
    let mut tell = vec![];
    aml::Store::new(&aml::Local(0), &changed).to_aml_bytes(&mut tell);
    aml::Store::new(&aml::Local(1), &wanted).to_aml_bytes(&mut tell);
    for port in ports {
        let bit = 1u32 << address::event_bit(port.slot);
        let name = format!("_SB_.PCI0.RP{:02X}", port.slot);
        let let_go = aml::Store::new(&eject, &bit);
        let at = aml::Name::new("_ADR".into(), &0u8);
        let number = numbers.get(&port.slot).copied();
        let number = aml::Name::new("_SUN".into(), &number.unwrap_or(port.number.into()));
        let eject = aml::Method::new("_EJ0".into(), 1, true, vec![&let_go]);
        let slot = aml::Device::new("SLOT".into(), vec![&at, &number, &eject]);
        let address = address::acpi(port.slot);
        aml::Device::new(
            name.as_str().into(),
            vec![&aml::Name::new("_ADR".into(), &address), &slot],
        )
        .to_aml_bytes(code);
        let whole = [format!("\\{name}"), format!("\\{name}.SLOT")];
        let [port, slot] = whole.each_ref().map(|name| aml::Path::new(name));
        for (bits, who, what) in [(0, &port, BUS_CHECK), (1, &slot, EJECT_REQUEST)] {
            let notify = aml::Notify::new(who, &what);
            let bits = aml::Local(bits);
            let here = aml::And::new(&aml::ZERO, &bits, &bit);
            aml::If::new(&here, vec![&notify]).to_aml_bytes(&mut tell);
        }
    }
    if !root_slots.is_empty() {
        aml::Store::new(&aml::Local(2), &eject).to_aml_bytes(&mut tell);
    }
    for slot in root_slots {
        let device = aml::Path::new(&format!("\\_SB_.PCI0.SL{slot:02X}"));
        let notify = aml::Notify::new(&device, &EJECT_REQUEST);
        let (bits, bit) = (aml::Local(2), 1u32 << slot);
        let is_wanted = aml::And::new(&aml::ZERO, &bits, &bit);
        aml::If::new(&is_wanted, vec![&notify]).to_aml_bytes(&mut tell);
    }
    let name = format!("_GPE._E{EVENT:02X}");
    aml::Method::new(name.as_str().into(), 0, true, vec![&Raw(&tell)]).to_aml_bytes(code);
}

/// What is AML already.
pub struct Raw<'a>(pub &'a [u8]);

impl Aml for Raw<'_> {
    fn to_aml_bytes(&self, sink: &mut dyn acpi_tables::AmlSink) {
        sink.vec(self.0);
    }
}
