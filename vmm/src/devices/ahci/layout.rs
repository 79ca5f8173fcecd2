//! The structures that a driver and the controller exchange in guest memory.

use zerocopy::FromZeros;
use zerocopy::little_endian::{U16, U32, U64};

use crate::devices::common::layout::layouts;

/// FISes from the device: their type, and their offset in the receive area (AHCI 1.3.1 §4.2.1).
pub(super) const PIO_SETUP: (u8, u64) = (0x5f, 0x20);
pub(super) const REGISTER_D2H: (u8, u64) = (0x34, 0x40);

layouts! {
    /// The defined part of a command header (AHCI 1.3.1 §4.2.2).
    struct CommandHeader(16) {
        _unused0: [u8; 2],
        entries: U16,
        transferred: U32,
        table: U64,
    }

    /// The used part of a Register Host to Device FIS (`host_to_dev_fis` in Linux's `scsi/sas.h`).
    struct HostFis(16) {
        kind: u8,
        flags: u8,
        command: u8,
        features: u8,
        lba: [u8; 3],
        device: u8,
        lba_high: [u8; 3],
        features_high: u8,
        count: u8,
        count_high: u8,
        _unused0: u8,
        control: u8,
    }

    /// The start of a command table (AHCI 1.3.1 §4.2.3).
    struct CommandTable(80) {
        fis: HostFis,
        _unused0: [u8; 48],
        packet: [u8; 12],
        _unused1: [u8; 4],
    }

    /// A physical region descriptor (AHCI 1.3.1 §4.2.3.3).
    struct Region(16) {
        address: U64,
        _unused0: [u8; 4],
        /// The low 22 bits are the length in bytes, minus one.
        count: U32,
    }

    /// A Register Device to Host or PIO Setup FIS (Serial ATA 3.0 §10.3).
    struct DeviceFis(20) {
        kind: u8,
        flags: u8,
        status: u8,
        error: u8,
        lba: [u8; 3],
        _unused0: [u8; 5],
        count: u8,
        _unused1: [u8; 2],
        pio_end_status: u8,
        pio_bytes: U16,
        _unused2: [u8; 2],
    }
}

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
