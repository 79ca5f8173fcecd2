//! Descriptors, after Linux's `drivers/net/ethernet/intel/e1000e/hw.h`.

use crate::devices::common::layout::layouts;

layouts! {
    /// `e1000_tx_desc` and `e1000_data_desc`.
    struct DataDescriptor(16) {
        address: u64,
        /// The length, the kind and the command bits.
        command: u32,
        /// The status byte, the checksum options and the VLAN tag.
        options: u32,
    }

    /// `e1000_context_desc`.
    struct ContextDescriptor(16) {
        ip_start: u8,
        ip_checksum: u8,
        ip_end: u16,
        data_start: u8,
        data_checksum: u8,
        data_end: u16,
        command: u32,
        _unused0: u8,
        header_len: u8,
        segment_size: u16,
    }

    /// The second half of a used `e1000_rx_desc`, from the older driver's `e1000_hw.h`.
    struct LegacyStatus(8) {
        length: u16,
        _unused0: [u8; 2],
        status: u8,
        _unused1: u8,
        tag: u16,
    }

    /// The second quadword of a used `e1000_rx_desc_extended` or `e1000_rx_desc_packet_split`.
    struct ExtendedStatus(8) {
        status: u32,
        length: u16,
        tag: u16,
    }
}
