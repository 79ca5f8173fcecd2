//! Messages and configuration pages, named after the types in Linux's `drivers/message/fusion/lsi`:
//! `mpi_ioc.h`, `mpi_init.h` and `mpi_cnfg.h`. [`Header`] overlays the start of each message.

use zerocopy::little_endian::{U16, U32, U64};

use crate::devices::common::layout::layouts;

const PHYS: usize = super::TARGETS as usize;

layouts! {
    /// The fields that messages have in common. Only replies have `words` and `status`.
    struct Header(16) {
        /// Depends on the function: the event switch, an image type or a SAS operation.
        argument: u8,
        _unused0: u8,
        words: u8,
        function: u8,
        _unused1: [u8; 2],
        port: u8,
        _unused2: u8,
        context: U32,
        _unused3: [u8; 2],
        status: U16,
    }

    /// The start of `MSG_IOC_INIT`.
    struct Init(24) {
        who: u8,
        _unused0: [u8; 4],
        devices_and_buses: [u8; 2],
        _unused1: [u8; 5],
        reply_bytes: U16,
        _unused2: [u8; 2],
        frames_high: U32,
        sense_high: U32,
    }

    /// `MSG_IOC_INIT_REPLY`.
    struct InitReply(20) {
        who: u8,
        _unused0: [u8; 4],
        devices_and_buses: [u8; 2],
        _unused1: [u8; 13],
    }

    /// `MSG_IOC_FACTS_REPLY`, up to the firmware version.
    struct Facts(60) {
        version: U16,
        _unused0: [u8; 18],
        chain_depth: u8,
        who: u8,
        block_words: u8,
        _unused1: u8,
        reply_queue_depth: U16,
        frame_words: U16,
        _unused2: [u8; 2],
        product: U16,
        frames_high: U32,
        credits: U16,
        ports: u8,
        has_events: u8,
        sense_high: U32,
        reply_bytes: U16,
        devices: u8,
        buses: u8,
        _unused3: [u8; 8],
        firmware: U32,
    }

    /// `MSG_PORT_FACTS_REPLY`.
    struct PortFacts(40) {
        _unused0: [u8; 6],
        port: u8,
        _unused1: [u8; 14],
        kind: u8,
        devices: U16,
        own_target: U16,
        protocols: U16,
        _unused2: [u8; 12],
    }

    /// `MSG_EVENT_NOTIFY_REPLY`. The data may be longer.
    struct Event(32) {
        data_words: U16,
        _unused0: [u8; 4],
        needs_ack: u8,
        flags: u8,
        _unused1: [u8; 12],
        event: U32,
        event_context: U32,
        data: U32,
    }

    /// `EVENT_DATA_SAS_DEVICE_STATUS_CHANGE`, up to the address.
    struct SasChange(24) {
        target: u8,
        _unused0: u8,
        reason: u8,
        _unused1: [u8; 3],
        handle: U16,
        info: U32,
        parent: U16,
        phy: u8,
        _unused2: u8,
        address: U64,
    }

    /// `MSG_EVENT_ACK`.
    struct EventAck(20) {
        _unused0: [u8; 16],
        event_context: U32,
    }

    /// `MSG_SCSI_IO_REQUEST`, without the list that follows.
    struct ScsiRequest(48) {
        target: u8,
        bus: u8,
        chain: u8,
        _unused0: u8,
        cdb_len: u8,
        sense_len: u8,
        _unused1: [u8; 6],
        lun: U64,
        control: U32,
        cdb: [u8; 16],
        data_len: U32,
        sense_low: U32,
    }

    /// A simple or chain element of a list. It has `high` only if `head` says so.
    struct Element(12) {
        head: U32,
        low: U32,
        high: U32,
    }

    /// `MSG_SCSI_IO_REPLY`.
    struct ScsiReply(36) {
        target: u8,
        bus: u8,
        _unused0: [u8; 2],
        cdb_len: u8,
        sense_len: u8,
        _unused1: [u8; 6],
        scsi_status: u8,
        scsi_state: u8,
        _unused2: [u8; 6],
        transferred: U32,
        sense_count: U32,
        _unused3: [u8; 8],
    }

    /// `MSG_SCSI_TASK_MGMT`.
    struct TaskRequest(52) {
        target: u8,
        bus: u8,
        _unused0: [u8; 3],
        task_type: u8,
        _unused1: [u8; 42],
        task_context: U32,
    }

    /// `MSG_SCSI_TASK_MGMT_REPLY`.
    struct TaskReply(24) {
        target: u8,
        bus: u8,
        _unused0: [u8; 2],
        response: u8,
        task_type: u8,
        _unused1: [u8; 14],
        terminated: U32,
    }

    /// `CONFIG_PAGE_HEADER`.
    struct PageHeader(4) {
        version: u8,
        words: u8,
        number: u8,
        kind: u8,
    }

    /// `CONFIG_EXTENDED_PAGE_HEADER`.
    struct ExtendedHeader(8) {
        _unused0: [u8; 4],
        words: U16,
        kind: u8,
        _unused1: u8,
    }

    /// `MSG_CONFIG_REPLY`, which is also the start of the request.
    struct Config(24) {
        action: u8,
        _unused0: [u8; 3],
        extended_words: U16,
        extended_kind: u8,
        _unused1: [u8; 13],
        header: PageHeader,
    }

    /// `MSG_CONFIG`.
    struct ConfigRequest(40) {
        config: Config,
        page_address: U32,
        buffer: Element,
    }

    /// The start of `CONFIG_PAGE_IO_UNIT_0` and `CONFIG_PAGE_MANUFACTURING_5`.
    struct AddressPage(12) {
        _unused0: [u8; 4],
        address: U64,
    }

    /// The start of `CONFIG_PAGE_IO_UNIT_1` and `CONFIG_PAGE_SCSI_PORT_1`.
    struct FlagsPage(8) {
        _unused0: [u8; 4],
        flags: U32,
    }

    /// `CONFIG_PAGE_IOC_0`.
    struct ControllerPage0(28) {
        _unused0: [u8; 12],
        vendor: U16,
        device: U16,
        revision: u8,
        _unused1: [u8; 3],
        class: U32,
        subsystem_vendor: U16,
        subsystem: U16,
    }

    /// The start of `CONFIG_PAGE_MANUFACTURING_0`.
    struct NamesPage(44) {
        _unused0: [u8; 4],
        chip: [u8; 16],
        revision: [u8; 8],
        board: [u8; 16],
    }

    /// The start of `CONFIG_PAGE_MANUFACTURING_2` and `CONFIG_PAGE_MANUFACTURING_3`.
    struct ChipPage(7) {
        _unused0: [u8; 4],
        device: U16,
        revision: u8,
    }

    /// `CONFIG_PAGE_SCSI_PORT_0`.
    struct PortPage0(12) {
        _unused0: [u8; 4],
        capabilities: U32,
        interface: U32,
    }

    /// `CONFIG_PAGE_SCSI_PORT_2`.
    struct PortPage2(76) {
        _unused0: [u8; 4],
        flags: U32,
        settings: U32,
        devices: [[u8; 4]; 16],
    }

    /// `MPI_SAS_IO_UNIT0_PHY_DATA`.
    struct Phy0(16) {
        port: u8,
        _unused0: [u8; 2],
        rate: u8,
        info: U32,
        attached_handle: U16,
        handle: U16,
        _unused1: [u8; 4],
    }

    /// `CONFIG_PAGE_SAS_IO_UNIT_0`.
    struct SasUnitPage0(272) {
        _unused0: [u8; 12],
        count: u8,
        _unused1: [u8; 3],
        phys: [Phy0; PHYS],
    }

    /// `MPI_SAS_IO_UNIT1_PHY_DATA`.
    struct Phy1(12) {
        port: u8,
        _unused0: [u8; 2],
        rates: u8,
        info: U32,
        _unused1: [u8; 4],
    }

    /// `CONFIG_PAGE_SAS_IO_UNIT_1`.
    struct SasUnitPage1(212) {
        _unused0: [u8; 16],
        count: u8,
        _unused1: [u8; 3],
        phys: [Phy1; PHYS],
    }

    /// `CONFIG_PAGE_SAS_PHY_0`, up to the programmed and the supported rates.
    struct SasPhyPage0(30) {
        _unused0: [u8; 8],
        owner: U16,
        _unused1: [u8; 2],
        address: U64,
        attached_handle: U16,
        attached_phy: u8,
        _unused2: u8,
        attached_info: U32,
        rates: [u8; 2],
    }

    /// `CONFIG_PAGE_SAS_DEVICE_0`. Page 1 also has `address`, `handle` and `target`.
    struct SasDevicePage(36) {
        _unused0: [u8; 12],
        address: U64,
        parent: U16,
        phy: u8,
        _unused1: u8,
        handle: U16,
        target: u8,
        _unused2: u8,
        info: U32,
        flags: U16,
        port: u8,
        _unused3: u8,
    }

    /// The start of `CONFIG_PAGE_SAS_DEVICE_2`.
    struct SasDevicePage2(16) {
        _unused0: [u8; 8],
        identifier: U64,
    }
}
