//! The structures that a driver and the controller exchange in guest memory.

use zerocopy::little_endian::{U16, U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

/// FISes from the device: their type, and their offset in the receive area (AHCI 1.3.1 §4.2.1).
pub(super) const PIO_SETUP: (u8, u64) = (0x5f, 0x20);
pub(super) const REGISTER_D2H: (u8, u64) = (0x34, 0x40);

/// The defined part of a command header (AHCI 1.3.1 §4.2.2).
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(super) struct CommandHeader {
    _unused0: [u8; 2],
    pub(super) entries: U16,
    pub(super) transferred: U32,
    pub(super) table: U64,
}

const _: () = assert!(size_of::<CommandHeader>() == 16);

/// A physical region descriptor (AHCI 1.3.1 §4.2.3.3).
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(super) struct Region {
    pub(super) address: U64,
    _unused0: [u8; 4],
    /// The low 22 bits are the length in bytes, minus one.
    pub(super) count: U32,
}

const _: () = assert!(size_of::<Region>() == 16);

/// A Register Device to Host or PIO Setup FIS (Serial ATA 3.0 §10.3).
#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
pub(super) struct DeviceFis {
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) status: u8,
    pub(super) error: u8,
    pub(super) lba: [u8; 3],
    _unused0: [u8; 5],
    pub(super) count: u8,
    _unused1: [u8; 2],
    pub(super) pio_end_status: u8,
    pub(super) pio_bytes: U16,
    _unused2: [u8; 2],
}

const _: () = assert!(size_of::<DeviceFis>() == 20);

impl DeviceFis {
    /// A FIS whose other fields are zero.
    pub(super) fn new(kind: u8, status: u8) -> Self {
        Self {
            kind,
            status,
            ..Self::new_zeroed()
        }
    }
}

#[cfg(test)]
mod tests {
    use zerocopy::transmute;

    use super::*;

    #[test]
    fn fields_are_at_their_specified_offsets() {
        let bytes: [u8; 16] = std::array::from_fn(|offset| offset as u8);
        let header: CommandHeader = transmute!(bytes);
        assert_eq!(header.entries.get(), 0x0302);
        assert_eq!(header.transferred.get(), 0x0706_0504);
        assert_eq!(header.table.get(), 0x0f0e_0d0c_0b0a_0908);
        let region: Region = transmute!(bytes);
        assert_eq!(region.address.get(), 0x0706_0504_0302_0100);
        assert_eq!(region.count.get(), 0x0f0e_0d0c);

        let mut fis = DeviceFis::new(1, 3);
        (fis.flags, fis.error, fis.lba, fis.count) = (2, 4, [5, 6, 7], 8);
        (fis.pio_end_status, fis.pio_bytes) = (9, U16::new(0x0b0a));
        let expected = [1, 2, 3, 4, 5, 6, 7, 0, 0, 0, 0, 0, 8, 0, 0, 9, 10, 11, 0, 0];
        let actual: [u8; 20] = transmute!(fis);
        assert_eq!(actual, expected);
    }
}
