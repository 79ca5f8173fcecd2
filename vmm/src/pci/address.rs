//! Slot numbers of the root bus: the device number in bits 0 to 4, and the function in bits 5 to 7.
//!
//! For function 0 this is the plain device number, which is all that earlier versions have saved.

/// The slot of the first root port. Its other functions are the extra ports.
pub(crate) const FIRST_PORT: u8 = 30;

pub(crate) fn slot(device: u8, function: u8) -> u8 {
    (device % 32) | (function << 5)
}

pub(crate) fn device(slot: u8) -> u8 {
    slot % 32
}

pub(crate) fn function(slot: u8) -> u8 {
    slot >> 5
}

/// The value of `_ADR` (ACPI 6.5 §6.1.1).
pub(crate) fn acpi(slot: u8) -> u32 {
    (u32::from(device(slot)) << 16) | u32::from(function(slot))
}

/// The unit address in an OpenFirmware path.
pub(crate) fn open_firmware(slot: u8) -> String {
    match function(slot) {
        0 => format!("{slot:x}"),
        function => format!("{:x},{function}", device(slot)),
    }
}

/// A root port's bit in the hot-plug registers. Extra ports use the bits of slots 1 to 7, which
/// never hold a port.
pub(crate) fn event_bit(slot: u8) -> u8 {
    match function(slot) {
        0 => slot,
        function => function,
    }
}
