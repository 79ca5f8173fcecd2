//! Transfers volumes between the LVM pools of two hosts. Such a volume has no snapshots.
//!
//! ```text
//! device = FILE DATA* END        (frames of `wire`, after the VM's files)
//! ```
//! A volume that the VM process mirrors is only created, and has no DATA frames. An incomplete copy
//! has the volume's name, but nothing uses it before the switch-over.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use api::FaultCode;
use api::ids::{PoolId, VolumeId};
use hostd_state::Fault;
use hostd_sys::fault;
use tokio::io::{AsyncRead, AsyncWrite};

use super::files::{CHUNK_BYTES, WriteBehind};
use super::wire::{DATA, END, FILE, Frames, invalid};
use crate::allocation::union;
use crate::driver::{Access, DriverError, Object};
use crate::file::blocking;
use crate::pools::HostVolumes;
use crate::pools::pool::Wait;

/// A volume in a pool that only the VM's host can access.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Device {
    pub(super) volume: VolumeId,
    pub(super) size_bytes: u64,
    /// A VM process writes to the volume, which is therefore mirrored instead of copied.
    pub(super) mirrored: bool,
}

async fn device_io<R: Send + 'static>(
    work: impl FnOnce() -> io::Result<R> + Send + 'static,
) -> Result<R, Fault> {
    let result = blocking(move || Ok(work())).await?;
    result.map_err(|error| DriverError::from(error).into())
}

fn has_data(chunk: &[u8]) -> bool {
    static ZEROES: [u8; 4096] = [0; 4096];
    let mut blocks = chunk.chunks(ZEROES.len());
    blocks.any(|block| *block != ZEROES[..block.len()])
}

/// Sends all but the zeroes in these ranges of a device.
async fn send_data<S: AsyncWrite + Unpin>(
    frames: &mut Frames<S>,
    name: &str,
    source: File,
    ranges: Vec<Range<u64>>,
) -> Result<(), Fault> {
    let (source, mut chunk) = (Arc::new(source), Vec::<u8>::new());
    for Range { start, end } in ranges {
        for offset in (start..end).step_by(CHUNK_BYTES as usize) {
            let (source, count) = (Arc::clone(&source), CHUNK_BYTES.min(end - offset));
            chunk.resize(count as usize, 0);
            let read = move || source.read_exact_at(&mut chunk, offset).map(|()| chunk);
            chunk = device_io(read).await?;
            if has_data(&chunk) {
                frames.write(name, (DATA, offset, count), &chunk).await?;
            }
        }
    }
    Ok(())
}

/// Durably writes the frames up to END to an empty device. Accepts data only below `data_end`.
async fn receive_data<S: AsyncRead + Unpin>(
    frames: &mut Frames<S>,
    name: &str,
    target: File,
    data_end: u64,
) -> Result<(), Fault> {
    let (target, mut chunk) = (Arc::new(target), Vec::<u8>::new());
    let behind = Arc::new(WriteBehind::default());
    loop {
        let (offset, count) = match frames.read(name, &mut chunk).await? {
            (END, ..) => break,
            (DATA, offset, count) => (offset, count),
            _ => return Err(invalid(name, "unexpected frame")),
        };
        if offset.checked_add(count).is_none_or(|end| end > data_end) {
            return Err(invalid(name, "block out of bounds"));
        }
        let (target, behind) = (Arc::clone(&target), Arc::clone(&behind));
        chunk = device_io(move || behind.write(&target, offset, &chunk).map(|()| chunk)).await?;
    }
    device_io(move || target.sync_all()).await
}

fn ended() -> Fault {
    fault(
        FaultCode::NotReady,
        "the migration has ended",
        "check which host the VM is on, then retry",
    )
}

impl HostVolumes {
    /// Returns the bytes sent.
    pub(super) async fn send_device(
        &self,
        device: Device,
        to: &mut (impl AsyncWrite + Unpin),
    ) -> Result<u64, Fault> {
        let (volume, mirrored) = (self.stored(device.volume), device.mirrored);
        let opened = self
            .pool_of(volume)?
            .call(volume, Wait::Moderately, move |driver| {
                let source = (!mirrored).then(|| driver.attach(volume, Access::ReadOnly));
                Ok((driver.size(volume)?, source.transpose()?))
            });
        let (len, source) = opened.await?;
        let (name, mut frames) = (volume.to_string(), Frames::new(to));
        frames.write(&name, (FILE, len, 0), &[]).await?;
        if let Some(source) = source {
            let scanned = match self.source_scan(volume) {
                Some(scan) => scan.finish().await.map_err(DriverError::from)?,
                None => None,
            };
            let ranges = union(scanned.unwrap_or_else(|| Vec::from_iter(Some(0..len))), len);
            send_data(&mut frames, &name, source, ranges).await?;
        }
        frames.write(&name, (END, 0, 0), &[]).await?;
        frames.finish().await
    }

    /// Creates the volume in the migration's pool, replacing the leftover of an earlier migration.
    pub(super) async fn receive_device(
        &self,
        device: Device,
        from: &mut (impl AsyncRead + Unpin),
    ) -> Result<(), Fault> {
        let volume = self.stored(device.volume);
        let (name, mut frames) = (volume.to_string(), Frames::new(from));
        let mut payload = Vec::new();
        let len = match frames.read(&name, &mut payload).await? {
            (FILE, len, _) if len >= device.size_bytes => len,
            _ => return Err(invalid(&name, "the volume is missing or too small")),
        };
        let places = Arc::clone(&self.places);
        let incoming = move || places.query(|state| state.incoming_pool(device.volume));
        let pool = incoming().ok_or_else(ended)?;
        let created = self
            .pool(Some(pool))?
            .call(volume, Wait::WhileHealthy, move |driver| {
                // The call may have waited behind others, and must not replace a current copy.
                if incoming() != Some(pool) {
                    return Ok(None);
                }
                driver.delete(Object::Volume(volume))?;
                driver.create(volume, len, None)?;
                driver.attach(volume, Access::Migrating).map(Some)
            });
        let target = created.await?.ok_or_else(ended)?;
        let data_end = if device.mirrored { 0 } else { len };
        receive_data(&mut frames, &name, target, data_end).await
    }

    /// Removes the copy that a migration has left in a pool, unless the state still needs it.
    pub(super) async fn remove_stale_device(
        &self,
        volume: VolumeId,
        pool: PoolId,
    ) -> Result<(), Fault> {
        let places = Arc::clone(&self.places);
        let is_stale =
            move || places.query(|state| Some(state.may_remove_copy(volume, pool))) == Some(true);
        if !is_stale() {
            return Ok(());
        }
        // Calls for one volume run in order, so a later copy into the pool begins after this one.
        for stored in self.stored_names(volume) {
            let is_stale = is_stale.clone();
            self.pool(Some(pool))?
                .call(stored, Wait::WhileHealthy, move |driver| match is_stale() {
                    true => driver.delete(Object::Volume(stored)),
                    false => Ok(()),
                })
                .await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn zeroes_are_not_sent_and_data_stays_within_the_volume() {
        let mut content = vec![0_u8; 3 << 20];
        content.extend([7_u8; 512]);
        content[4096] = 1;
        let len = content.len() as u64;
        let source = tempfile::tempfile().unwrap();
        source.write_all_at(&content, 0).unwrap();
        let mut stream = Vec::<u8>::new();
        let mut frames = Frames::new(&mut stream);
        // Data outside the ranges is not read.
        source.write_all_at(&[9], 2 << 20).unwrap();
        let ranges = vec![0..2 << 20, 3 << 20..len];
        send_data(&mut frames, "disk", source, ranges)
            .await
            .unwrap();
        frames.write("disk", (END, 0, 0), &[]).await.unwrap();
        assert!(frames.finish().await.unwrap() < 2 << 20);

        for (data_end, fits) in [(len, true), (len - 1, false), (0, false)] {
            let target = tempfile::NamedTempFile::new().unwrap();
            let (mut frames, file) = (Frames::new(&stream[..]), target.reopen().unwrap());
            let received = receive_data(&mut frames, "disk", file, data_end).await;
            assert_eq!(received.is_ok(), fits);
            assert_eq!(std::fs::read(target.path()).unwrap() == content, fits);
        }
    }
}
