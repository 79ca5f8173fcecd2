//! Submission queue entries and completion statuses (NVMe 1.4 §4.2, §4.6).

use crate::devices::common::layout::layouts;

layouts! {
    /// A submission queue entry.
    struct Command(64) {
        opcode: u8,
        flags: u8,
        id: u16,
        namespace: u32,
        _unused0: [u8; 16],
        prp1: u64,
        prp2: u64,
        cdw10: u32,
        cdw11: u32,
        cdw12: u32,
        cdw13: u32,
        _unused1: [u8; 8],
    }
}

impl Command {
    /// Whether the command is not fused and has no scatter-gather list. Neither is supported.
    pub(super) fn is_plain(&self) -> bool {
        self.flags & 0b1100_0011 == 0
    }
}

/// A completion status: the code, its type from bit 8 on, and "do not retry" in bit 14.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Status(pub u16);

const DO_NOT_RETRY: u16 = 1 << 14;

const fn never(status: u16) -> Status {
    Status(status | DO_NOT_RETRY)
}

impl Status {
    pub const SUCCESS: Self = Self(0);
    pub const INVALID_OPCODE: Self = never(0x01);
    pub const INVALID_FIELD: Self = never(0x02);
    /// The data is outside guest memory.
    pub const DATA_TRANSFER: Self = never(0x04);
    pub const INVALID_NAMESPACE: Self = never(0x0b);
    pub const SEQUENCE: Self = never(0x0c);
    pub const PRP_OFFSET: Self = never(0x13);
    pub const WRITE_PROTECTED: Self = never(0x20);
    pub const OUT_OF_RANGE: Self = never(0x80);
    pub const INVALID_COMPLETION_QUEUE: Self = never(0x100);
    pub const INVALID_QUEUE: Self = never(0x101);
    pub const INVALID_QUEUE_SIZE: Self = never(0x102);
    pub const TOO_MANY_EVENT_REQUESTS: Self = never(0x105);
    pub const INVALID_VECTOR: Self = never(0x108);
    pub const INVALID_LOG_PAGE: Self = never(0x109);
    pub const INVALID_DELETION: Self = never(0x10c);
    pub const NOT_SAVEABLE: Self = never(0x10d);
    /// The host could not write.
    pub const WRITE_FAULT: Self = Self(0x280);
    /// The host could not read.
    pub const READ_FAULT: Self = Self(0x281);

    /// Whether the driver caused the error, and not the host.
    pub fn is_refusal(self) -> bool {
        self.0 & DO_NOT_RETRY != 0
    }
}
