//! Encrypts a disk above its image format; see [`crate::crypt`] for the cipher.
//!
//! ```text
//!   device, mirror, backup ── plaintext ─► EncryptedDisk ── ciphertext ─► qcow2 chain or raw volume
//! ```
//! The tweak is the guest's sector number and stored zeroes read as zeroes. Copy-on-write, merges,
//! discards and growth therefore need no key, and all files of a chain share one.
//!
//! Data passes through a bounce buffer in both directions, because a guest may change or alias its
//! memory during a request. The cipher runs on the caller's thread.

#![allow(unsafe_code)] // UNSAFETY: a request's memory is known by address; see `DiskBackend::submit`.

use std::collections::VecDeque;
use std::io;

use vmm_sys_util::eventfd::EventFd;

use super::{Allocation, Blocks, DiskBackend, DiskOp, Held, IoVec, Watermark};
use crate::crypt::{Cipher, Direction, Key, SECTOR};

/// The size of a disk's bounce buffer. Only the part that has been used is resident.
pub const BUFFER_BYTES: usize = 4 << 20;
/// A longer request completes short, and its submitter asks for the rest.
const REQUEST_MAX: usize = 1 << 20;
/// A write of this size starts at once, so that storage works while the next one is encrypted.
const EAGER_BYTES: usize = 128 << 10;
/// The unit of the bounce buffer, which suits `O_DIRECT`.
const PAGE: usize = 4096;

/// The plaintext view of `disk`, or `disk` itself without a key.
pub fn wrap(disk: Box<dyn DiskBackend>, key: Option<&Key>) -> Box<dyn DiskBackend> {
    let Some(key) = key else { return disk };
    Box::new(EncryptedDisk {
        disk,
        encryptor: Cipher::new(key, Direction::Encrypt),
        decryptor: Cipher::new(key, Direction::Decrypt),
        memory: vec![0; BUFFER_BYTES + PAGE],
        parts: vec![IoVec::NONE; BUFFER_BYTES / PAGE],
        active: Vec::new(),
        waiting: VecDeque::new(),
    })
}

/// A read or a write.
struct Request {
    held: Held,
    /// The disk offset of its first sector.
    offset: u64,
    /// The bytes of that sector that precede an unaligned read.
    skip: usize,
    /// The length of its sectors.
    len: usize,
}

impl Request {
    fn is_read(&self) -> bool {
        matches!(self.held.op, DiskOp::Read { .. })
    }

    /// Copies between `bytes` and the submitter's buffers, in the direction of the request.
    fn copy(&self, bytes: &mut [u8]) -> usize {
        let mut done = 0;
        // SAFETY: a `Request` is not used after its completion has been handed out.
        for buffer in unsafe { self.held.buffers() } {
            let ours = &mut bytes[done..];
            let count = buffer.len().min(ours.len());
            let (from, to) = match self.is_read() {
                true => (ours.as_mut_ptr(), buffer.start()),
                false => (buffer.start(), ours.as_mut_ptr()),
            };
            if count > 0 {
                // SAFETY: both have `count` bytes, and the submitter keeps its memory mapped.
                unsafe { std::ptr::copy_nonoverlapping(from, to, count) };
            }
            done += count;
        }
        done
    }
}

/// Has neither [`DiskBackend::place`] nor [`DiskBackend::frozen`], which would bypass the cipher.
struct EncryptedDisk {
    disk: Box<dyn DiskBackend>,
    encryptor: Cipher,
    decryptor: Cipher,
    /// The bounce buffer.
    memory: Vec<u8>,
    /// The memory of each active request, at the index of its first page.
    parts: Vec<IoVec>,
    /// The requests in flight, ordered by their first page.
    active: Vec<(usize, Request)>,
    /// Requests that lack memory, in order of arrival. Empty whenever `active` is.
    waiting: VecDeque<Request>,
}

impl EncryptedDisk {
    /// The first page of the lowest free range of `len` bytes.
    fn find_space(&self, len: usize) -> Option<usize> {
        let (pages, mut free) = (len.div_ceil(PAGE), 0);
        for (page, request) in &self.active {
            if free + pages <= *page {
                break;
            }
            free = page + request.len.div_ceil(PAGE);
        }
        (free + pages <= self.parts.len()).then_some(free)
    }

    /// Submits a request with the memory that [`Self::find_space`] has found for it.
    fn start(&mut self, page: usize, request: Request) -> io::Result<()> {
        let memory = self.memory.as_mut_ptr();
        let start = memory.wrapping_add(memory.align_offset(PAGE) + page * PAGE);
        let (offset, len) = (request.offset, request.len);
        let op = if request.is_read() {
            DiskOp::Read { offset }
        } else {
            // SAFETY: the range is within `memory`, and no other request uses it.
            let bytes = unsafe { std::slice::from_raw_parts_mut(start, len) };
            request.copy(bytes);
            self.encryptor.apply(offset, bytes)?;
            DiskOp::Write { offset }
        };
        self.parts[page] = IoVec::new(start, len);
        let part = &self.parts[page..=page];
        // SAFETY: the entry and its memory stay untouched until the completion, and are leaked if
        // the disk is dropped before that.
        unsafe { self.disk.submit(request.held.token, op, part) }?;
        if !request.is_read() && len >= EAGER_BYTES {
            // After an error the request stays queued for the caller's own commit.
            let _ = self.disk.commit();
        }
        let index = self.active.partition_point(|other| other.0 < page);
        self.active.insert(index, (page, request));
        Ok(())
    }
}

impl DiskBackend for EncryptedDisk {
    fn size(&self) -> u64 {
        self.disk.size()
    }

    unsafe fn submit(&mut self, token: u64, op: DiskOp, buffers: &[IoVec]) -> io::Result<()> {
        if let Some(range) = op.modified_range(buffers)
            && !(range.start | range.end).is_multiple_of(SECTOR as u64)
        {
            // Changing part of a sector would destroy the rest. Direct I/O gives the same error.
            return Err(io::Error::from_raw_os_error(libc::EINVAL));
        }
        let wanted: usize = buffers.iter().map(IoVec::len).sum();
        let offset = match op {
            DiskOp::Read { offset } | DiskOp::Write { offset } if wanted > 0 => offset,
            // SAFETY: the caller's promise is passed on.
            _ => return unsafe { self.disk.submit(token, op, buffers) },
        };
        let skip = offset as usize % SECTOR;
        let request = Request {
            held: Held::new(token, op, buffers),
            offset: offset - skip as u64,
            skip,
            len: (skip + wanted).min(REQUEST_MAX).next_multiple_of(SECTOR),
        };
        if self.waiting.is_empty()
            && let Some(page) = self.find_space(request.len)
        {
            return self.start(page, request);
        }
        self.waiting.push_back(request);
        Ok(())
    }

    fn commit(&mut self) -> io::Result<()> {
        self.disk.commit()
    }

    fn complete(&mut self, done: &mut dyn FnMut(u64, io::Result<u32>)) {
        let (active, parts, decryptor) = (&mut self.active, &self.parts, &mut self.decryptor);
        self.disk.complete(&mut |token, result| {
            let Some(index) = active.iter().position(|it| it.1.held.token == token) else {
                return done(token, result);
            };
            let (page, request) = active.remove(index);
            let result = result.and_then(|moved| {
                let whole = request.len.min(moved as usize) / SECTOR * SECTOR;
                if !request.is_read() || whole == 0 {
                    return Ok(whole as u32);
                }
                // SAFETY: this is the request's own memory, which the backend has released.
                let bytes = unsafe { std::slice::from_raw_parts_mut(parts[page].start(), whole) };
                decryptor.apply(request.offset, bytes)?;
                Ok(request.copy(&mut bytes[request.skip..]) as u32)
            });
            done(token, result);
        });
        while let Some(page) = self.waiting.front().and_then(|it| self.find_space(it.len))
            && let Some(request) = self.waiting.pop_front()
        {
            let token = request.held.token;
            if let Err(error) = self.start(page, request) {
                done(token, Err(error));
            }
        }
    }

    fn wait(&mut self) -> io::Result<()> {
        self.disk.wait()
    }

    fn resize(&mut self, size: u64) -> io::Result<u64> {
        self.disk.resize(size)
    }

    fn blocks(&self) -> Blocks {
        self.disk.blocks()
    }

    fn allocation(&mut self, offset: u64, len: u64) -> io::Result<(Allocation, u64)> {
        self.disk.allocation(offset, len)
    }

    fn chain_allocation(&mut self, offset: u64, len: u64) -> io::Result<(Allocation, u64)> {
        self.disk.chain_allocation(offset, len)
    }

    fn watermark(&self) -> Option<Watermark> {
        self.disk.watermark()
    }

    fn ciphertext(&mut self) -> Option<&mut Box<dyn DiskBackend>> {
        Some(&mut self.disk)
    }

    fn set_completion_event(&mut self, event: EventFd) -> io::Result<()> {
        self.disk.set_completion_event(event)
    }

    fn completion_event(&self) -> &EventFd {
        self.disk.completion_event()
    }
}

impl Drop for EncryptedDisk {
    fn drop(&mut self) {
        if !self.active.is_empty() {
            // The kernel may still use both.
            std::mem::forget(std::mem::take(&mut self.memory));
            std::mem::forget(std::mem::take(&mut self.parts));
        }
    }
}
