//! The indexes and labels of onboard NICs (PCI Firmware Specification 3.2 §4.6.7).
//!
//! Linux shows them as `acpi_index` and `label`, and systemd names such a NIC `eno` plus its index.

use acpi_tables::{Aml, aml};

use crate::config::NicConfig;
use crate::machine::{MachinePlan, PluggedDevice, SlotDevice};
use crate::pci::address;

const PCI_FUNCTIONS: &str = "e5c937d0-3553-4d7a-9117-ea4d19c3434d";
/// The functions of `_DSM`: which ones exist, and the device's name.
const QUERY: u8 = 0;
const DEVICE_NAME: u8 = 7;

/// Appends a `_DSM` method for each NIC that has an index. The devices of
/// [`acpi_slots`](super::acpi_slots) must exist.
pub(super) fn describe(code: &mut Vec<u8>, plan: &MachinePlan) {
    for it in &plan.slots {
        if let SlotDevice::Nic(index) = it.device
            && plan.config.nics[index].acpi_index != 0
        {
            let device = format!("_SB_.PCI0.SL{:02X}", it.slot);
            let is_ejectable = plan.ejectable().values().any(|slot| *slot == it.slot);
            if !is_ejectable && !plan.physical_slots().contains_key(&it.slot) {
                let address = aml::Name::new("_ADR".into(), &address::acpi(it.slot));
                aml::Device::new(device.as_str().into(), vec![&address]).to_aml_bytes(code);
            }
            method(code, &device, &plan.config.nics[index]);
        }
    }
    for it in &plan.plugged {
        if let PluggedDevice::Nic(nic) = &it.device
            && nic.acpi_index != 0
        {
            method(code, &format!("_SB_.PCI0.RP{:02X}.SLOT", it.slot), nic);
        }
    }
}

fn method(code: &mut Vec<u8>, device: &str, nic: &NicConfig) {
    let (uuid, function) = (aml::Arg(0), aml::Arg(2));
    let label = nic.acpi_label.encode_utf16().chain([0]);
    let label = aml::BufferData::new(label.flat_map(u16::to_le_bytes).collect());
    let name = aml::Package::new(vec![&nic.acpi_index, &label]);
    let functions = aml::BufferData::new(vec![1 << QUERY | 1 << DEVICE_NAME]);
    aml::Method::new(
        format!("{device}._DSM").as_str().into(),
        4,
        false,
        vec![
            &aml::If::new(
                &aml::Equal::new(&uuid, &aml::Uuid::new(PCI_FUNCTIONS)),
                vec![
                    &aml::If::new(
                        &aml::Equal::new(&function, &QUERY),
                        vec![&aml::Return::new(&functions)],
                    ),
                    &aml::If::new(
                        &aml::Equal::new(&function, &DEVICE_NAME),
                        vec![&aml::Return::new(&name)],
                    ),
                ],
            ),
            &aml::Return::new(&aml::BufferData::new(vec![0])),
        ],
    )
    .to_aml_bytes(code);
}
