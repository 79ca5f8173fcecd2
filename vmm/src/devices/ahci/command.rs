//! Reads a command from guest memory, and transfers its data through the region table.

use std::sync::Arc;

use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend, GuestMemoryError};
use zerocopy::{FromZeros, IntoBytes};

use super::layout::{CommandHeader, CommandTable, HostFis, Region};
use crate::disk::IoVec;
use crate::memory::GuestMemory;

/// The offset of the region descriptors in a command table.
const ENTRIES: u64 = 0x80;
/// The bits of a region's byte count.
const COUNT_MASK: u32 = (1 << 22) - 1;
/// A FIS from host to device.
const REGISTER_H2D: u8 = 0x27;

/// A copy of a command.
pub struct Command {
    pub(super) fis: HostFis,
    /// The ATAPI command of PACKET.
    pub packet: [u8; 12],
    table: u64,
    entries: u16,
}

impl Command {
    /// Reads the command whose header is at `header`. Returns none for another type of FIS.
    pub fn read(memory: &GuestMemory, header: u64) -> Result<Option<Self>, GuestMemoryError> {
        let (at, mut header) = (GuestAddress(header), CommandHeader::new_zeroed());
        memory.read_slice(header.as_mut_bytes(), at)?;
        let table = header.table.get() & !0x7f;
        let mut start = CommandTable::new_zeroed();
        memory.read_slice(start.as_mut_bytes(), GuestAddress(table))?;
        let CommandTable { fis, packet, .. } = start;
        let command = Self {
            fis,
            packet,
            table,
            entries: header.entries.get(),
        };
        Ok((fis.kind == REGISTER_H2D).then_some(command))
    }

    /// The command's data buffers.
    pub fn scatter(&self, memory: Arc<GuestMemory>) -> Scatter {
        Scatter {
            memory,
            next: self.table.wrapping_add(ENTRIES),
            entries: self.entries,
            place: (0, 0),
            written: 0,
        }
    }
}

/// The guest buffers of a command, which are written or read piece by piece.
pub struct Scatter {
    memory: Arc<GuestMemory>,
    /// The next entry.
    next: u64,
    /// The number of remaining entries.
    entries: u16,
    /// The address and the remaining length of the current entry.
    place: (u64, u32),
    written: u32,
}

impl Scatter {
    /// Writes as much as there is room for; false if that was not all.
    pub fn write(&mut self, mut bytes: &[u8]) -> Result<bool, GuestMemoryError> {
        while !bytes.is_empty() {
            if self.place.1 == 0 && !self.advance()? {
                return Ok(false);
            }
            let (address, room) = self.place;
            let count = bytes.len().min(room as usize);
            let (now, later) = bytes.split_at(count);
            self.memory.write_slice(now, GuestAddress(address))?;
            self.place = (address.wrapping_add(count as u64), room - count as u32);
            self.written = self.written.wrapping_add(count as u32);
            bytes = later;
        }
        Ok(true)
    }

    /// Fills `bytes` from the buffers; false if they end first.
    pub fn read(&mut self, mut bytes: &mut [u8]) -> Result<bool, GuestMemoryError> {
        while !bytes.is_empty() {
            if self.place.1 == 0 && !self.advance()? {
                return Ok(false);
            }
            let (address, room) = self.place;
            let count = bytes.len().min(room as usize);
            let (now, later) = bytes.split_at_mut(count);
            self.memory.read_slice(now, GuestAddress(address))?;
            self.place = (address.wrapping_add(count as u64), room - count as u32);
            self.written = self.written.wrapping_add(count as u32);
            bytes = later;
        }
        Ok(true)
    }

    /// Whether the buffers have at least `len` bytes.
    pub fn holds(mut self, len: u64) -> Result<bool, GuestMemoryError> {
        let mut total = 0;
        while total < len && self.advance()? {
            total += u64::from(self.place.1);
        }
        Ok(total >= len)
    }

    /// Replaces `buffers` by the host addresses of the first `len` bytes. Returns false if the
    /// guest's buffers are shorter, or if that takes more than `most` addresses.
    pub fn map(
        mut self,
        mut len: u64,
        most: usize,
        buffers: &mut Vec<IoVec>,
    ) -> Result<bool, GuestMemoryError> {
        buffers.clear();
        while len > 0 && buffers.len() < most && self.advance()? {
            let (address, count) = (GuestAddress(self.place.0), len.min(self.place.1.into()));
            for slice in GuestMemoryBackend::get_slices(&*self.memory, address, count as usize) {
                let slice = slice?;
                buffers.push(IoVec::new(slice.ptr_guard_mut().as_ptr(), slice.len()));
            }
            len -= count;
        }
        Ok(len == 0 && buffers.len() <= most)
    }

    /// Goes to the next entry; false if there is none.
    fn advance(&mut self) -> Result<bool, GuestMemoryError> {
        let Some(left) = self.entries.checked_sub(1) else {
            return Ok(false);
        };
        let mut entry = Region::new_zeroed();
        self.memory
            .read_slice(entry.as_mut_bytes(), GuestAddress(self.next))?;
        self.place = (entry.address.get(), (entry.count.get() & COUNT_MASK) + 1);
        self.entries = left;
        self.next = self.next.wrapping_add(size_of::<Region>() as u64);
        Ok(true)
    }

    /// Bytes transferred.
    pub fn written(&self) -> u32 {
        self.written
    }
}
