//! A virtio block driver with one request in flight (virtio 1.3 §5.2).

use core::ops::Range;

use virtio_drivers::transport::Transport;
use virtio_drivers::transport::pci::PciTransport;
use virtio_drivers::transport::pci::bus::DeviceFunction;

use crate::Failure;
use crate::format::{self, JOURNAL_BYTES, SECTOR};
use crate::link::Link;
use crate::machine::{self, Interrupt};
use crate::virtio::{self, Queue};

const FEATURE_FLUSH: u64 = 1 << 9;
const FEATURE_DISCARD: u64 = 1 << 13;
/// The largest request. The journal is read with one.
const BUFFER_SECTORS: u64 = (JOURNAL_BYTES / SECTOR) as u64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Request {
    Read = 0,
    Write = 1,
    Flush = 4,
    Discard = 11,
}

pub struct Disk {
    transport: PciTransport,
    queue: Queue,
    buffer: &'static mut [u8],
}

impl Disk {
    pub fn start(function: DeviceFunction) -> Self {
        let features = FEATURE_FLUSH | FEATURE_DISCARD;
        let (transport, [queue]) = virtio::start(function, features, Interrupt::Disk);
        Self {
            transport,
            queue,
            buffer: machine::reserve(JOURNAL_BYTES),
        }
    }

    /// The present size.
    pub fn sectors(&self) -> u64 {
        let word = |offset| self.transport.read_config_space::<u32>(offset);
        let word = |offset| u64::from(word(offset).expect("the configuration has a capacity"));
        word(4) << 32 | word(0)
    }

    /// Writes the pattern of `stamp`, without a flush.
    pub fn fill(&mut self, link: &mut Link, range: Range<u64>, stamp: u64) -> Result<(), Failure> {
        for (sector, length) in pieces(range) {
            self.write(link, sector, length, |it| format::fill(it, sector, stamp))?;
        }
        Ok(())
    }

    /// The stamp that all these sectors hold.
    pub fn stamp(&mut self, link: &mut Link, range: Range<u64>) -> Result<u64, Failure> {
        let mut common = None;
        for (sector, length) in pieces(range) {
            let stamp = format::stamp(self.read(link, sector, length)?, sector);
            let stamp = stamp.map_err(Failure::Sector)?;
            if *common.get_or_insert(stamp) != stamp {
                return Err(Failure::Sector(sector));
            }
        }
        common.ok_or(Failure::Syntax)
    }

    pub fn read(&mut self, link: &mut Link, sector: u64, length: usize) -> Result<&[u8], Failure> {
        // Otherwise a read that transfers nothing would return the previous request's data.
        let sectors = self.buffer[..length].chunks_exact_mut(SECTOR);
        sectors.for_each(|sector| sector[SECTOR - 1] ^= 0xff);
        self.request(link, Request::Read, sector, length)?;
        Ok(&self.buffer[..length])
    }

    pub fn write(
        &mut self,
        link: &mut Link,
        sector: u64,
        length: usize,
        produce: impl FnOnce(&mut [u8]),
    ) -> Result<(), Failure> {
        produce(&mut self.buffer[..length]);
        self.request(link, Request::Write, sector, length)
    }

    pub fn flush(&mut self, link: &mut Link) -> Result<(), Failure> {
        self.request(link, Request::Flush, 0, 0)
    }

    pub fn discard(&mut self, link: &mut Link, range: Range<u64>) -> Result<(), Failure> {
        self.buffer[..8].copy_from_slice(&range.start.to_le_bytes());
        self.buffer[8..16].copy_from_slice(&(range.end - range.start).to_le_bytes());
        self.request(link, Request::Discard, 0, 16)
    }

    /// Serves `link` until the request is complete. A lost interrupt blocks the guest for good.
    fn request(
        &mut self,
        link: &mut Link,
        request: Request,
        sector: u64,
        length: usize,
    ) -> Result<(), Failure> {
        let header = (u128::from(sector) << 64 | request as u128).to_le_bytes();
        let (data, mut status) = (&mut self.buffer[..length], [0xff]);
        let (inputs, outputs): (&[&[u8]], &mut [&mut [u8]]) = match request {
            Request::Read => (&[&header], &mut [data, &mut status]),
            Request::Flush => (&[&header], &mut [&mut status]),
            Request::Write | Request::Discard => (&[&header, data], &mut [&mut status]),
        };
        let outputs = &raw mut *outputs;
        // SAFETY: the buffers are not touched until the request is popped below.
        let token = unsafe { self.queue.add(inputs, &mut *outputs) }.expect("the queue is empty");
        self.transport.notify(0);
        while !(Interrupt::Disk.take() && self.queue.can_pop()) {
            link.wait();
        }
        // SAFETY: these are the buffers of `token`.
        let popped = unsafe { self.queue.pop_used(token, inputs, &mut *outputs) };
        popped.expect("the device has completed our request");
        match status {
            [0] => Ok(()),
            _ => Err(Failure::Io(request, sector)),
        }
    }
}

/// The first sector and the length in bytes of each request for a range.
fn pieces(range: Range<u64>) -> impl Iterator<Item = (u64, usize)> {
    let end = range.end;
    let starts = range.step_by(BUFFER_SECTORS as usize);
    starts.map(move |start| (start, BUFFER_SECTORS.min(end - start) as usize * SECTOR))
}
