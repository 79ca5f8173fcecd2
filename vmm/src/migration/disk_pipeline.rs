//! Overlaps the steps of copying a disk: the source reads while it sends, and the destination
//! receives while it writes. Extents keep their order, and a few reused buffers bound the memory.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::{self, Scope};

use super::error::host;
use super::frame::{Kind, Stream, Transport};
use super::storage::Disk;
use super::{MigrationError, guarded, protocol, thread_named};
use crate::disk::extents::{BATCH_BYTES, Extent};
use crate::disk::mirror::Tracker;

/// Extents in flight between two threads.
const DEPTH: usize = 4;

/// A disk that is being mirrored, with its index in the stream.
pub struct Mirror<'a> {
    pub index: usize,
    pub disk: &'a Disk,
    pub tracker: &'a mut Tracker,
}

impl Mirror<'_> {
    /// Sends as much as is dirty now, or everything if the devices have stopped. `advance` is given
    /// the length of each extent. Small frames may stay queued in `stream`.
    pub fn send(
        mut self,
        devices_stopped: bool,
        stream: &mut Stream<impl Transport>,
        advance: &mut dyn FnMut(u64),
    ) -> Result<(), MigrationError> {
        let dirty = self.tracker.bytes_left();
        let budget = if devices_stopped { u64::MAX } else { dirty };
        if dirty <= BATCH_BYTES as u64 {
            let result = self.read(budget, &mut |payload, length| {
                advance(length);
                stream.queue(Kind::Disk, &payload).map(|()| payload)
            });
            self.disk.handle.settle();
            return result;
        }
        thread::scope(|scope| {
            let ((to_send, filled), (to_fill, emptied)) = (channel(), channel());
            // The reader holds one more buffer.
            (1..DEPTH).for_each(|_| drop(to_fill.send(Vec::new())));
            let read = move || {
                let result = self.read(budget, &mut |payload, length| {
                    // If sending has failed, its error is the one that is reported.
                    drop(to_send.send((payload, length)));
                    emptied.recv().map_err(|_| MigrationError::Aborted)
                });
                self.disk.handle.settle();
                result
            };
            let reader = thread_named("migration-disk").spawn_scoped(scope, read);
            let reader = reader.map_err(host("start a migration thread"))?;
            for (payload, length) in filled {
                advance(length);
                stream.send(Kind::Disk, &payload)?;
                drop(to_fill.send(payload));
            }
            reader.join().unwrap_or(Err(MigrationError::Panicked))
        })
    }

    /// Passes each encoded extent and its length to `deliver`, which returns the next buffer.
    fn read(
        &mut self,
        mut budget: u64,
        deliver: &mut dyn FnMut(Vec<u8>, u64) -> Result<Vec<u8>, MigrationError>,
    ) -> Result<(), MigrationError> {
        let mut payload = Vec::new();
        while budget > 0 {
            let extents = self.tracker.read_next().map_err(self.disk.failed("read"))?;
            if extents.is_empty() {
                break;
            }
            for extent in &extents {
                let length = match extent {
                    Extent::Data { bytes, .. } => bytes.len() as u64,
                    Extent::Zeroes { len, .. } => *len,
                };
                protocol::encode_extent(self.index, extent, &mut payload);
                payload = deliver(payload, length)?;
                budget = budget.saturating_sub(length);
            }
        }
        Ok(())
    }
}

/// Applies the untrusted payloads of `Disk` frames on a thread of its own.
pub struct DiskWriter {
    to_write: Sender<Vec<u8>>,
    written: Receiver<Result<Vec<u8>, MigrationError>>,
    idle: Vec<Vec<u8>>,
}

impl DiskWriter {
    /// The thread ends when the writer is dropped. Without disks, none is started.
    pub fn start<'scope>(
        scope: &'scope Scope<'scope, '_>,
        disks: &'scope [Disk],
    ) -> Result<Option<Self>, MigrationError> {
        if disks.is_empty() {
            return Ok(None);
        }
        let ((to_write, payloads), (results, written)) = (channel::<Vec<u8>>(), channel());
        let write = move || {
            for payload in payloads {
                let result = guarded(|| apply(disks, &payload));
                let has_failed = result.is_err();
                if results.send(result.map(|()| payload)).is_err() || has_failed {
                    break;
                }
            }
        };
        let spawned = thread_named("migration-disk").spawn_scoped(scope, write);
        spawned.map_err(host("start a migration thread"))?;
        Ok(Some(Self {
            to_write,
            written,
            idle: vec![Vec::new(); DEPTH],
        }))
    }

    /// Queues a payload. The error may be that of an earlier one.
    pub fn write(&mut self, payload: &[u8]) -> Result<(), MigrationError> {
        let mut buffer = match self.idle.pop() {
            Some(buffer) => buffer,
            None => self.next_written()?,
        };
        buffer.clear();
        buffer.extend_from_slice(payload);
        // A thread that has ended has left its error in `written`.
        drop(self.to_write.send(buffer));
        Ok(())
    }

    /// Waits until all queued payloads are written.
    pub fn settle(&mut self) -> Result<(), MigrationError> {
        while self.idle.len() < DEPTH {
            let buffer = self.next_written()?;
            self.idle.push(buffer);
        }
        Ok(())
    }

    fn next_written(&self) -> Result<Vec<u8>, MigrationError> {
        self.written.recv().map_err(|_| MigrationError::Panicked)?
    }
}

fn apply(disks: &[Disk], payload: &[u8]) -> Result<(), MigrationError> {
    let (index, extent) = protocol::decode_extent(payload)?;
    let disk = disks.get(index);
    let disk = disk.ok_or(MigrationError::Damaged("unexpected frame"))?;
    disk.handle.apply(&extent).map_err(disk.failed("write to"))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::AsRawFd;
    use std::os::unix::fs::FileExt;

    use super::*;
    use crate::disk::chain::Chain;
    use crate::disk::handle::Disks;
    use crate::disk::qcow2::Format;
    use crate::disk::{Access, DiskBackend};
    use crate::lease::Lease;
    use crate::migration::frame::tests::replay;
    use crate::migration::protocol::DiskInfo;

    const SIZE: usize = 6 << 20;

    fn disk(content: &[u8]) -> (File, Disk, Box<dyn DiskBackend>) {
        let (file, disks) = (tempfile::tempfile().unwrap(), Disks::default());
        file.write_all_at(content, 0).unwrap();
        let chain = Chain {
            top: (file.try_clone().unwrap().into(), Format::Raw),
            backing: Vec::new(),
            access: Access::ReadWrite,
            key: None,
        };
        let device = disks
            .open("disk", chain, 0, None, &Lease::default())
            .unwrap();
        let info = DiskInfo {
            id: "disk".to_owned(),
            bytes: content.len() as u64,
            mirrored: true,
        };
        let handle = disks.get("disk").unwrap();
        (file, Disk { info, handle }, device)
    }

    fn content() -> Vec<u8> {
        let block = |number: usize| vec![(number % 40) as u8; 64 << 10];
        (0..SIZE >> 16).map(block).collect::<Vec<_>>().concat()
    }

    fn send(disk: &Disk, stream: &mut Stream<impl Transport>) -> Result<(), MigrationError> {
        let (index, tracker) = (0, &mut disk.handle.track().unwrap());
        let mirror = Mirror {
            index,
            disk,
            tracker,
        };
        mirror.send(false, stream, &mut |_| {})
    }

    #[test]
    fn a_disk_arrives_whole_and_a_failed_write_is_reported() {
        let (_, source, _device) = disk(&content());
        let mut sent = replay(&[]);
        send(&source, &mut sent).unwrap();
        for size in [SIZE, SIZE - 4096] {
            let (file, target, _device) = disk(&vec![0xff; size]);
            let (targets, mut frames) = ([target], replay(&sent.transport.output));
            let result = thread::scope(|scope| {
                let mut writer = DiskWriter::start(scope, &targets)?.unwrap();
                for _ in 0..sent.frames_sent() {
                    writer.write(frames.receive(&[Kind::Disk])?.1)?;
                }
                writer.settle()
            });
            // The disk has switched this descriptor to direct I/O.
            let copy = std::fs::read(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap();
            match size {
                SIZE => assert!(result.is_ok() && copy == content()),
                _ => assert!(matches!(result, Err(MigrationError::Disk { .. }))),
            }
        }
    }

    #[test]
    fn the_disk_is_read_ahead_while_the_link_is_blocked_and_a_closed_link_ends_the_reader() {
        /// Blocks until reading has advanced by three batches, and then fails.
        struct Blocked<'a>(&'a Disk);

        impl Transport for Blocked<'_> {
            fn write(&mut self, _: &[u8]) -> Result<(), MigrationError> {
                let since = std::time::Instant::now();
                while self.0.handle.dirty_bytes() > (SIZE - 3 * BATCH_BYTES) as u64 {
                    assert!(since.elapsed().as_secs() < 30, "nothing was read ahead");
                    thread::yield_now();
                }
                Err(MigrationError::Closed)
            }

            fn read(&mut self, _: &mut [u8]) -> Result<(), MigrationError> {
                Err(MigrationError::Closed)
            }
        }

        let (_, source, _device) = disk(&vec![1; SIZE]);
        let result = send(&source, &mut Stream::new(Blocked(&source)));
        assert!(matches!(result, Err(MigrationError::Closed)));
    }
}
