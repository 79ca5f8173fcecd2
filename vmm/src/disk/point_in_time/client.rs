//! Reads a point in time from a VM process, which is not trusted.

use std::io::{self, Read};
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::sync::{Mutex, OnceLock};
use std::time::Duration;

use rustix::net::{RecvFlags, recv};

use super::wire::{self, Request};
use crate::disk::bitmap::BLOCK_BYTES;
use crate::disk::checkpoints::CheckpointId;
use crate::disk::extents::BATCH_BYTES;
use crate::disk::handle::locked;

/// How long the VM process may take for one frame, on storage that is failing over.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The most ranges in a list (32 MiB). The last one is extended over any further ranges.
const RANGES_MAX: usize = 2 << 20;
const CAUSE_BYTES_MAX: usize = 1024;
const PROCESS_GONE: &str = "the VM was stopped, reset, suspended, migrated or live-upgraded";

/// The reader of a point in time. Threads take turns, and the first error is permanent.
#[derive(Debug)]
pub struct Client {
    socket: Mutex<UnixStream>,
    sizes: Vec<u64>,
    failure: OnceLock<String>,
    can_release: OnceLock<bool>,
}

fn invalid() -> io::Error {
    io::Error::other("the VMM process sent an invalid reply")
}

fn failed(cause: &str) -> io::Error {
    io::Error::other(format!("the point in time has failed: {cause}"))
}

fn cause_of(error: &io::Error) -> String {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, TimedOut, UnexpectedEof, WouldBlock};
    match error.kind() {
        UnexpectedEof | BrokenPipe | ConnectionReset => PROCESS_GONE.to_owned(),
        WouldBlock | TimedOut => "the VMM process did not respond in time".to_owned(),
        _ => error.to_string(),
    }
}

/// The kind and length of the next frame, or the failure that it reports.
fn next_frame(socket: &UnixStream) -> io::Result<(u32, usize)> {
    match wire::receive_header(socket)? {
        (wire::FAILED, len) => {
            let cause = payload(socket, len.min(CAUSE_BYTES_MAX))?;
            let cause = String::from_utf8_lossy(&cause).replace(char::is_control, " ");
            Err(io::Error::other(cause))
        }
        frame => Ok(frame),
    }
}

fn payload(mut socket: &UnixStream, len: usize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len];
    socket.read_exact(&mut bytes)?;
    Ok(bytes)
}

impl Client {
    /// Connects to the point in time of `disks` disks at the other end of `socket`.
    pub fn new(socket: UnixStream, disks: usize) -> io::Result<Self> {
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        let sizes = next_frame(&socket).and_then(|frame| match frame {
            (wire::SIZES, len) if len == disks * 8 => payload(&socket, len),
            _ => Err(invalid()),
        });
        Ok(Self {
            sizes: wire::decode(&sizes.map_err(|error| failed(&cause_of(&error)))?),
            socket: Mutex::new(socket),
            failure: OnceLock::new(),
            can_release: OnceLock::new(),
        })
    }

    /// The size of each disk at the point in time, in bytes.
    pub fn sizes(&self) -> &[u64] {
        &self.sizes
    }

    /// Fails if a request has failed or the VM process is gone. Never blocks.
    pub fn check(&self) -> io::Result<()> {
        if let Ok(socket) = self.socket.try_lock()
            && let Ok((_, 0)) = recv(&*socket, &mut [0; 1], RecvFlags::PEEK | RecvFlags::DONTWAIT)
        {
            self.failure.get_or_init(|| PROCESS_GONE.to_owned());
        }
        self.failure.get().map_or(Ok(()), |it| Err(failed(it)))
    }

    /// Fills `buffer` from `offset` of the disk at position `disk`.
    pub fn read_at(&self, disk: usize, mut offset: u64, mut buffer: &mut [u8]) -> io::Result<()> {
        let size = self.size(disk)?;
        if offset > size || buffer.len() as u64 > size - offset {
            let message = "the read extends past the end of the disk";
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        while !buffer.is_empty() {
            let room = BATCH_BYTES - (offset % BATCH_BYTES as u64) as usize;
            let (piece, rest) = buffer.split_at_mut(room.min(buffer.len()));
            let len = piece.len() as u64;
            self.ask(disk, Request::Read { offset, len }, |mut socket| {
                match next_frame(socket)? {
                    (wire::DATA, len) if len == piece.len() => socket.read_exact(piece)?,
                    (wire::ZEROES, 0) => piece.fill(0),
                    _ => return Err(invalid()),
                }
                Ok(())
            })?;
            (offset, buffer) = (offset + len, rest);
        }
        Ok(())
    }

    /// The sorted ranges that may hold data.
    pub fn allocated(&self, disk: usize) -> io::Result<Vec<Range<u64>>> {
        let size = self.size(disk)?;
        self.ask(disk, Request::Allocated, |socket| {
            receive_ranges(socket, size)?.ok_or_else(invalid)
        })
    }

    /// The sorted ranges that may have changed since `checkpoint`, or `None` if it is unknown.
    pub fn changed_since(
        &self,
        disk: usize,
        checkpoint: CheckpointId,
    ) -> io::Result<Option<Vec<Range<u64>>>> {
        match checkpoint {
            wire::PRESERVED | wire::CAN_RELEASE => self.size(disk).map(|_| None),
            _ => self.ask_changed(disk, checkpoint),
        }
    }

    /// The sorted ranges that held data at the point in time, and that the guest has changed or
    /// is changing. `None` if the VM process is too old to tell.
    pub fn preserved(&self, disk: usize) -> io::Result<Option<Vec<Range<u64>>>> {
        self.ask_changed(disk, wire::PRESERVED)
    }

    /// Stops preserving the whole blocks within `range`. Reading them afterwards, or asking for the
    /// disk's allocation, fails the point in time. An older VM process keeps preserving them.
    pub fn release(&self, disk: usize, range: Range<u64>) -> io::Result<()> {
        self.size(disk)?;
        let can_release = match self.can_release.get() {
            Some(known) => *known,
            None => {
                let answer = self.ask_changed(disk, wire::CAN_RELEASE)?;
                *self.can_release.get_or_init(|| answer.is_some())
            }
        };
        if !can_release {
            return Ok(());
        }
        let (offset, len) = (range.start, range.end.saturating_sub(range.start));
        self.ask(
            disk,
            Request::Release { offset, len },
            |socket| match next_frame(socket)? {
                (wire::DONE, 0) => Ok(()),
                _ => Err(invalid()),
            },
        )
    }

    fn ask_changed(&self, disk: usize, id: CheckpointId) -> io::Result<Option<Vec<Range<u64>>>> {
        let (size, request) = (self.size(disk)?, Request::Changed(id));
        self.ask(disk, request, |socket| receive_ranges(socket, size))
    }

    fn size(&self, disk: usize) -> io::Result<u64> {
        let size = self.sizes.get(disk).copied();
        size.ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn ask<T>(
        &self,
        disk: usize,
        request: Request,
        receive: impl FnOnce(&UnixStream) -> io::Result<T>,
    ) -> io::Result<T> {
        let socket = locked(&self.socket);
        if let Some(cause) = self.failure.get() {
            return Err(failed(cause));
        }
        let reply = request.send(disk, &*socket).and_then(|()| receive(&socket));
        reply.map_err(|error| failed(self.failure.get_or_init(|| cause_of(&error))))
    }
}

/// Each range must start at a later block than the one before, so the list ends.
fn receive_ranges(socket: &UnixStream, size: u64) -> io::Result<Option<Vec<Range<u64>>>> {
    let mut ranges = Vec::<Range<u64>>::new();
    loop {
        let numbers = match next_frame(socket)? {
            (wire::UNKNOWN, 0) => return Ok(None),
            (wire::RANGES, 0) => return Ok(Some(ranges)),
            (wire::RANGES, len) if len <= wire::RANGES_MAX * 16 && len.is_multiple_of(16) => {
                wire::decode(&payload(socket, len)?)
            }
            _ => return Err(invalid()),
        };
        for &[start, end] in numbers.as_chunks::<2>().0 {
            let is_next = ranges.last().is_none_or(|last| last.end <= start);
            if !is_next || start >= end || end > size || !start.is_multiple_of(BLOCK_BYTES) {
                return Err(invalid());
            }
            let is_full = ranges.len() >= RANGES_MAX;
            match ranges.last_mut() {
                Some(last) if last.end == start || is_full => last.end = end,
                _ => ranges.push(start..end),
            }
        }
    }
}
