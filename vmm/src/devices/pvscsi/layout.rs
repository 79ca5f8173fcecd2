//! Commands and the structures in guest memory, after Linux's `drivers/scsi/vmw_pvscsi.h`.

use zerocopy::little_endian::{U16, U32, U64};

use crate::devices::common::layout::layouts;

/// The most pages of a ring.
pub(super) const PAGES_MAX: usize = 32;

layouts! {
    /// `PVSCSICmdDescSetupRings`.
    struct SetupRings(528) {
        request_count: U32,
        completion_count: U32,
        state_page: U64,
        request_pages: [U64; PAGES_MAX],
        completion_pages: [U64; PAGES_MAX],
    }

    /// `PVSCSICmdDescSetupMsgRing`.
    struct SetupMessages(136) {
        count: U32,
        _unused0: [u8; 4],
        pages: [U64; 16],
    }

    /// `PVSCSICmdDescResetDevice`.
    struct ResetDevice(12) {
        target: U32,
        _unused0: [u8; 8],
    }

    /// `PVSCSICmdDescAbortCmd`.
    struct Abort(16) {
        context: U64,
        target: U32,
        _unused0: [u8; 4],
    }

    /// `PVSCSICmdDescConfigCmd`.
    struct ReadConfig(24) {
        buffer: U64,
        _unused0: [u8; 4],
        address_type: U32,
        number: U32,
        _unused1: [u8; 4],
    }

    /// `PVSCSIConfigPageHeader`.
    struct PageHeader(16) {
        number: U32,
        words: U16,
        host_status: U16,
        scsi_status: U16,
        _unused0: [u8; 6],
    }

    /// `PVSCSIConfigPageController`.
    struct ControllerPage(480) {
        header: PageHeader,
        _unused0: [u8; 456],
        phys: U32,
        _unused1: [u8; 4],
    }

    /// One ring's part of `PVSCSIRingsState`.
    struct Indices(12) {
        producer: U32,
        consumer: U32,
        size_log2: U32,
    }

    /// `PVSCSIRingsState`.
    struct RingsState(140) {
        requests: Indices,
        completions: Indices,
        _unused0: [u8; 104],
        messages: Indices,
    }

    /// `PVSCSIRingReqDesc`.
    struct Descriptor(128) {
        context: U64,
        data_address: U64,
        data_len: U64,
        sense_address: U64,
        sense_len: U32,
        flags: U32,
        cdb: [u8; 16],
        cdb_len: u8,
        lun: U64,
        _unused0: u8,
        bus: u8,
        target: u8,
        _unused1: [u8; 60],
    }

    /// `PVSCSISGElement`.
    struct Element(16) {
        address: U64,
        len: U32,
        flags: U32,
    }

    /// `PVSCSIRingCmpDesc`.
    struct Completion(32) {
        context: U64,
        data_len: U64,
        sense_len: U32,
        host_status: U16,
        scsi_status: U16,
        _unused0: [u8; 8],
    }

    /// `PVSCSIMsgDescDevStatusChanged`.
    struct StatusChange(128) {
        kind: U32,
        _unused0: [u8; 4],
        target: U32,
        _unused1: [u8; 116],
    }
}
