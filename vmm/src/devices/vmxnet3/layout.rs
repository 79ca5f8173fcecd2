//! The structures in guest memory, after Linux's `vmxnet3_defs.h` and `upt1_defs.h`.

use crate::devices::common::layout::layouts;

pub(super) const VLAN_TABLE_LEN: usize = 4096 / 8;

layouts! {
    /// `Vmxnet3_DriverShared`, up to the end of the receive filters.
    struct Config(648) {
        magic: u32,
        _unused0: [u8; 8],
        guest_os: u8,
        _unused1: [u8; 11],
        features: u32,
        _unused2: [u8; 12],
        queue_table: u64,
        _unused3: [u8; 8],
        mtu: u32,
        receive_buffers_max: u16,
        /// Transmit queues, then receive queues.
        queue_counts: [u8; 2],
        _unused4: [u8; 16],
        auto_mask: u8,
        _unused5: u8,
        event_interrupt: u8,
        _unused6: [u8; 37],
        receive_mode: u32,
        groups_len: u16,
        _unused7: [u8; 2],
        groups_address: u64,
        vlans: [u8; VLAN_TABLE_LEN],
    }

    /// `Vmxnet3_DriverShared`.
    struct SharedArea(720) {
        config: Config,
        _unused0: [u8; 8],
        rss_address: u64,
        _unused1: [u8; 32],
        events: u32,
        _unused2: [u8; 20],
    }

    /// `UPT1_RSSConf`.
    struct RssConfig(176) {
        kinds: u16,
        function: u16,
        key_len: u16,
        table_len: u16,
        key: [u8; 40],
        table: [u8; 128],
    }

    /// `Vmxnet3_TxQueueDesc` and `Vmxnet3_RxQueueDesc`.
    struct QueueDescriptor(256) {
        _unused0: [u8; 4],
        transmit_threshold: u32,
        _unused1: [u8; 8],
        ring_addresses: [u64; 3],
        _unused2: [u8; 16],
        ring_sizes: [u32; 3],
        _unused3: [u8; 4],
        interrupt: u8,
        _unused4: [u8; 7],
        /// Whether the queue is stopped, and the error.
        status: [u32; 2],
        statistics: [u64; 10],
        _unused5: [u8; 88],
    }

    /// `Vmxnet3_TxDesc` and `Vmxnet3_RxDesc`. The words hold bit fields.
    struct Descriptor(16) {
        address: u64,
        words: [u32; 2],
    }

    /// `Vmxnet3_RxCompDesc`. `Vmxnet3_TxCompDesc` uses only the first and the last word.
    struct Completion(16) {
        source: u32,
        hash: u32,
        length_and_tag: u32,
        flags: u32,
    }
}
