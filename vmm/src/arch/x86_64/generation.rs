//! The generation of the guest's state (Microsoft, "Virtual Machine Generation ID"; `docs/specs/vmgenid.rst` of QEMU): 16
//! bytes in memory that stay as they are through restarts and change whenever the guest goes on from another state than
//! the one it was last in, such as a snapshot. What was drawn once and must not be used twice is drawn anew then.
//!
//! From `q35-lqx-4` on, `devices::generation_id` also changes it when a guest resumes.

use acpi_tables::{Aml, AmlSink, aml};

use crate::config::MachineType;
use crate::devices::generation_id::EVENT;

/// The generation has a page of its own, which no operating system takes for itself.
pub const PAGE: u64 = 4096;
/// At its end: firmware takes nothing that begins here for an ACPI table.
pub const OFFSET: u64 = PAGE - 16;
/// The page for firmware to load.
pub const FILE: &str = "etc/vmgenid_guid";
/// The file to which firmware writes the address of the ID, in eight bytes.
pub(super) const ADDRESS_FILE: &str = "etc/vmgenid_addr";
/// How far before its end [`describe`] has the address.
const ADDRESS_FROM_END: usize = 5;

const DWORD_PREFIX: u8 = 0x0c;

/// The page.
pub fn page(id: [u8; 16]) -> Vec<u8> {
    let mut page = vec![0; OFFSET as usize];
    page.extend_from_slice(&id);
    page
}

/// A number that takes four bytes, however small.
struct Address(u32);

impl Aml for Address {
    fn to_aml_bytes(&self, sink: &mut dyn AmlSink) {
        sink.byte(DWORD_PREFIX);
        sink.dword(self.0);
    }
}

/// Appends the generation ID device. Returns the offset of its four-byte address in `code`.
/// After the first machine type the hardware ID is well-formed: it ends in four hexadecimal digits.
/// Guests match the compatible IDs.
pub fn describe(code: &mut Vec<u8>, address: u32, machine: MachineType) -> usize {
    let id = match machine {
        MachineType::Q35Lqx1 => "LQXVGEN",
        _ => "LQX0001",
    };
    let names = ["VM_Gen_Counter", "VMGENCTR"];
    let parts: [&dyn Aml; 2] = [&Address(address), &aml::ZERO];
    aml::Device::new(
        "_SB_.VGEN".into(),
        vec![
            &aml::Name::new("_HID".into(), &id),
            &aml::Name::new(
                "_CID".into(),
                &aml::Package::new(vec![&names[0], &names[1]]),
            ),
            &aml::Name::new("_DDN".into(), &names[0]),
            &aml::Name::new("ADDR".into(), &aml::Package::new(parts.to_vec())),
        ],
    )
    .to_aml_bytes(code);
    code.len() - ADDRESS_FROM_END
}

/// Appends the event handler that notifies the guest's driver of a new ID.
pub(super) fn describe_event(code: &mut Vec<u8>) {
    const CHANGED: u8 = 0x80;
    let device = aml::Path::new("\\_SB_.VGEN");
    let notify = aml::Notify::new(&device, &CHANGED);
    let name = format!("_GPE._E{EVENT:02X}");
    aml::Method::new(name.as_str().into(), 0, false, vec![&notify]).to_aml_bytes(code);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_address_is_where_it_is_said_to_be() {
        for address in [0, 1, 0xf_fff0, u32::MAX] {
            let mut code = vec![7; 3];
            let at = describe(&mut code, address, MachineType::Q35Lqx1);
            assert_eq!(code[at..at + 4], address.to_le_bytes());
            assert_eq!(code[at - 8..at], *b"ADDR\x12\x08\x02\x0c");
        }
        let page = page([5; 16]);
        assert_eq!(page.len() as u64, PAGE);
        assert_eq!(page[OFFSET as usize..], [5; 16]);
    }
}
