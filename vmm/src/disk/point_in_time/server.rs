//! Begins a point in time and answers its reader. No disk is locked while the socket is used.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use super::PointInTimeConfig;
use super::preserved::{Preserved, Session};
use super::wire::{self, Request, send_frame};
use crate::crypt::Key;
use crate::disk::DiskBackend;
use crate::disk::checkpoints::{CONSUMER_BYTES_MAX, ChangeLog, CheckpointId};
use crate::disk::extents::{BATCH_BYTES, Buffer, is_zero};
use crate::disk::handle::{DiskHandle, Disks, closed, locked};
use crate::report;

/// A multiple of every sector size.
const SECTOR_BYTES_MAX: u64 = 4096;
const FRAME_RANGES: usize = 64;

/// An open point in time. Dropping it ends copy-before-write; its checkpoint remains.
pub struct Server {
    session: Arc<Session>,
    /// The disks with their sizes at the point in time.
    disks: Vec<(DiskHandle, u64)>,
    checkpoint: CheckpointId,
}

impl Server {
    /// Takes a point in time, which replaces any earlier one. All disks are locked at once with no
    /// request in flight, so it holds every write that the guest has seen complete.
    pub fn begin(disks: &Disks, config: &PointInTimeConfig, scratch: File) -> io::Result<Self> {
        let invalid = |message: String| io::Error::new(io::ErrorKind::InvalidInput, message);
        if BTreeSet::from_iter(&config.disks).len() < config.disks.len() {
            return Err(invalid("a disk is listed twice".to_owned()));
        }
        if config.checkpoint.consumer.len() > CONSUMER_BYTES_MAX {
            return Err(invalid("the consumer's name is too long".to_owned()));
        }
        let handles = config.disks.iter().map(|id| {
            let handle = disks.get(id);
            handle.ok_or_else(|| invalid(format!("there is no disk `{id}`")))
        });
        let handles = handles.collect::<io::Result<Vec<_>>>()?;
        disks.end_point_in_time("a newer point in time has replaced it");
        disks.set_tracked();
        let mut guards = Vec::new();
        for handle in &handles {
            let mut disk = handle.quiesce_leased()?;
            disk.backend()?;
            guards.push(disk);
        }
        let mut chains = guards.iter().filter_map(|disk| disk.chain.as_ref());
        let is_encrypted = chains.any(|chain| chain.key.is_some());
        let key = is_encrypted.then(Key::generate).transpose()?;
        let session = Session::new(scratch, config.scratch_bytes, key);
        let mut sized = Vec::new();
        for (handle, disk) in handles.iter().zip(&mut guards) {
            let size = handle.size();
            let log = disk.log.get_or_insert_with(|| ChangeLog::new(size));
            log.add(&config.checkpoint);
            disk.preserved = Some(Preserved::new(Arc::clone(&session), size));
            sized.push((handle.clone(), size));
        }
        Ok(Self {
            session,
            disks: sized,
            checkpoint: config.checkpoint.id,
        })
    }

    /// Answers requests until the socket closes or the point in time fails.
    pub fn serve(self, socket: &UnixStream) {
        if let Err(error) = self.answer_all(socket) {
            let cause = report::chain(&error);
            drop(self);
            // The reader may be gone.
            let _ = send_frame(socket, wire::FAILED, cause.as_bytes());
        }
    }

    fn answer_all(&self, socket: &UnixStream) -> io::Result<()> {
        let sizes = wire::encode(self.disks.iter().map(|(_, size)| *size));
        send_frame(socket, wire::SIZES, &sizes)?;
        let mut buffer = Buffer::default();
        loop {
            let (index, request) = Request::receive(socket)?;
            let disk = self.disks.get(index);
            let (disk, size) = disk.ok_or_else(|| io::Error::other("there is no such disk"))?;
            match request {
                Request::Read { offset, len } => {
                    let range = offset..offset.saturating_add(len);
                    match self.read(disk, *size, range, &mut buffer)? {
                        bytes if is_zero(bytes) => send_frame(socket, wire::ZEROES, &[]),
                        bytes => send_frame(socket, wire::DATA, bytes),
                    }
                }
                Request::Allocated => send_ranges(socket, self.allocated(disk, *size)),
                Request::Release { offset, len } => {
                    self.release(disk, offset..offset.saturating_add(len))?;
                    send_frame(socket, wire::DONE, &[])
                }
                Request::Changed(wire::CAN_RELEASE) => send_frame(socket, wire::RANGES, &[]),
                Request::Changed(wire::PRESERVED) => {
                    let blocks = self.with(disk, |preserved, _| preserved.copied())?;
                    send_ranges(socket, blocks.runs().map(Ok))
                }
                Request::Changed(since) => {
                    let changes = locked(&disk.0.disk)
                        .log
                        .as_ref()
                        .and_then(|log| log.between(since, self.checkpoint));
                    self.with(disk, |_, _| Ok(()))?;
                    match changes {
                        None => send_frame(socket, wire::UNKNOWN, &[]),
                        Some(changes) => {
                            let ranges = changes.ranges().take_while(|it| it.start < *size);
                            send_ranges(socket, ranges.map(|it| Ok(it.start..it.end.min(*size))))
                        }
                    }
                }
            }?;
        }
    }

    /// Runs `work` on an idle disk. Fails unless the point in time was intact throughout.
    fn with<T>(
        &self,
        handle: &DiskHandle,
        work: impl FnOnce(&Preserved, &mut dyn DiskBackend) -> io::Result<T>,
    ) -> io::Result<T> {
        let disk = &mut *handle.quiesce_leased()?;
        self.session.check()?;
        let preserved = disk.preserved.as_ref();
        let preserved = preserved.filter(|it| it.belongs_to(&self.session));
        let backend = disk.backend.as_deref_mut();
        let (preserved, backend) = preserved.zip(backend).ok_or_else(closed)?;
        let result = work(preserved, backend)?;
        // Another host may write to the disk once the lease has expired.
        handle.check_lease()?;
        Ok(result)
    }

    /// Does not wait for the guest's requests, because it does not touch the disk.
    fn release(&self, handle: &DiskHandle, range: Range<u64>) -> io::Result<()> {
        let mut disk = locked(&handle.0.disk);
        self.session.check()?;
        // A disk that has left fails the point in time only when it is read.
        let preserved = disk.preserved.as_mut();
        if let Some(preserved) = preserved.filter(|it| it.belongs_to(&self.session)) {
            preserved.release(range);
        }
        Ok(())
    }

    fn read<'a>(
        &self,
        disk: &DiskHandle,
        size: u64,
        range: Range<u64>,
        buffer: &'a mut Buffer,
    ) -> io::Result<&'a [u8]> {
        let start = range.start / SECTOR_BYTES_MAX * SECTOR_BYTES_MAX;
        if range.end > size || range.end - start > BATCH_BYTES as u64 {
            return Err(io::Error::other("the read is out of range"));
        }
        let end = range.end.next_multiple_of(SECTOR_BYTES_MAX).min(size);
        let bytes = &mut buffer.bytes()[..(end - start) as usize];
        self.with(disk, |preserved, disk| preserved.read(disk, start, bytes))?;
        Ok(&bytes[(range.start - start) as usize..(range.end - start) as usize])
    }

    fn allocated(
        &self,
        disk: &DiskHandle,
        size: u64,
    ) -> impl Iterator<Item = io::Result<Range<u64>>> {
        let mut at = 0;
        std::iter::from_fn(move || {
            while at < size {
                let start = at;
                match self.with(disk, |preserved, disk| preserved.allocation(disk, start)) {
                    Ok((false, end)) => at = end,
                    Ok((true, end)) => {
                        at = end;
                        return Some(Ok(start..end));
                    }
                    Err(error) => return Some(Err(error)),
                }
            }
            None
        })
    }
}

fn send_ranges(
    socket: &UnixStream,
    mut ranges: impl Iterator<Item = io::Result<Range<u64>>>,
) -> io::Result<()> {
    loop {
        // Small frames show the reader that a slow scan advances.
        let batch = ranges.by_ref().take(FRAME_RANGES);
        let batch = batch.collect::<io::Result<Vec<_>>>()?;
        let payload = wire::encode(batch.iter().flat_map(|range| [range.start, range.end]));
        send_frame(socket, wire::RANGES, &payload)?;
        if batch.is_empty() {
            return Ok(());
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        for (handle, _) in &self.disks {
            // The index is freed after the disk has been unlocked.
            let _preserved = locked(&handle.0.disk)
                .preserved
                .take_if(|it| it.belongs_to(&self.session));
        }
    }
}

impl Disks {
    /// Fails the open point in time, if there is one. Must precede writes by another process.
    pub fn end_point_in_time(&self, cause: &str) {
        for (_, handle) in self.tracked() {
            if let Some(preserved) = locked(&handle.0.disk).preserved.take() {
                preserved.fail(cause);
            }
        }
    }
}
