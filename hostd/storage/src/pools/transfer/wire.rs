//! The stream of files between two hosts. The receiver does not trust it.
//!
//! ```text
//! stream = (UNKNOWN, number: u32)*, MAGIC, FILE or ABSENT for each entry, then DATA* END for each FILE
//! frame  = kind: u8, a: u64, b: u64, payload, checksum: u32       (big-endian)
//! FILE:  a = length, b = allocated bytes
//! DATA:  a = offset, b = length of the payload; offsets ascend
//! ```
//! The checksum is a running CRC-32 of all frames so far and of the names of their files. It
//! detects damaged, lost and reordered frames, and hosts that disagree about the plan.

use std::io;

use api::FaultCode;
use flate2::Crc;
use hostd_state::Fault;
use hostd_sys::fault;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

use super::files::{CHUNK_BYTES, Entry, Role, Size};
use crate::error::StorageError;
use crate::file::{FileVolumes, blocking};

pub(super) const MAGIC: [u8; 8] = *b"LQXFILE1";
/// Adds the files of a snapshot that the state lacks to the plan. Sent from cluster level 6 on.
const UNKNOWN: [u8; 8] = *b"LQXSNAP1";
const UNKNOWN_MAX: usize = 1024;
pub(super) const FILE: u8 = 1;
pub(super) const ABSENT: u8 = 2;
pub(super) const DATA: u8 = 3;
pub(super) const END: u8 = 4;
/// The least space that a write is assumed to occupy.
const BLOCK_BYTES: u64 = 4096;

pub(super) type Header = (u8, u64, u64);

fn interrupted(error: io::Error) -> Fault {
    fault(
        FaultCode::TransferInterrupted,
        format!("the transfer of the VM's files was interrupted: {error}"),
        "check both hosts and the network between them, then retry",
    )
}

pub(super) fn invalid(entry: &str, what: &str) -> Fault {
    fault(
        FaultCode::TransferInvalid,
        format!("the source host sent invalid data for {entry}: {what}"),
        "retry; if the error persists, check the source host's log",
    )
}

pub(super) struct Frames<S> {
    stream: S,
    checksum: Crc,
    bytes: u64,
}

impl<S> Frames<S> {
    pub(super) fn new(stream: S) -> Self {
        Self {
            stream,
            checksum: Crc::new(),
            bytes: 0,
        }
    }

    /// Adds a frame to the checksum and returns its encoded header.
    fn add(&mut self, name: &str, (kind, a, b): Header, payload: &[u8]) -> Vec<u8> {
        let header = [&[kind][..], &a.to_be_bytes(), &b.to_be_bytes()].concat();
        for part in [name.as_bytes(), &header, payload] {
            self.checksum.update(part);
        }
        header
    }
}

impl<S: AsyncWrite + Unpin> Frames<S> {
    pub(super) async fn write(
        &mut self,
        name: &str,
        header: Header,
        payload: &[u8],
    ) -> Result<(), Fault> {
        let header = self.add(name, header, payload);
        let checksum = self.checksum.sum().to_be_bytes();
        for part in [&header[..], payload, &checksum] {
            self.stream.write_all(part).await.map_err(interrupted)?;
            self.bytes += part.len() as u64;
        }
        Ok(())
    }

    /// Flushes the stream and returns the bytes written.
    pub(super) async fn finish(mut self) -> Result<u64, Fault> {
        self.stream.flush().await.map_err(interrupted)?;
        Ok(self.bytes)
    }
}

impl<S: AsyncRead + Unpin> Frames<S> {
    pub(super) async fn read(
        &mut self,
        name: &str,
        payload: &mut Vec<u8>,
    ) -> Result<Header, Fault> {
        let kind = self.stream.read_u8().await.map_err(interrupted)?;
        let a = self.stream.read_u64().await.map_err(interrupted)?;
        let b = self.stream.read_u64().await.map_err(interrupted)?;
        match (kind, b) {
            (DATA, 1..=CHUNK_BYTES) => payload.resize(b as usize, 0),
            (DATA, _) => return Err(invalid(name, "invalid block length")),
            _ => payload.clear(),
        }
        self.stream.read_exact(payload).await.map_err(interrupted)?;
        self.add(name, (kind, a, b), payload);
        if self.stream.read_u32().await.map_err(interrupted)? != self.checksum.sum() {
            return Err(invalid(name, "checksum mismatch"));
        }
        Ok((kind, a, b))
    }
}

pub(super) async fn send(
    entries: Vec<Entry>,
    to: &mut (impl AsyncWrite + Unpin),
) -> Result<u64, Fault> {
    to.write_all(&MAGIC).await.map_err(interrupted)?;
    let mut frames = Frames::new(to);
    let mut files = Vec::new();
    for entry in entries {
        let name = entry.name();
        let Some(reader) = blocking(move || entry.open()).await? else {
            frames.write(&name, (ABSENT, 0, 0), &[]).await?;
            continue;
        };
        let Size { len, allocated } = reader.size;
        frames.write(&name, (FILE, len, allocated), &[]).await?;
        files.push((name, reader));
    }
    let mut chunk = Vec::new();
    for (name, mut reader) in files {
        loop {
            let offset;
            (offset, reader, chunk) =
                blocking(move || Ok((reader.next(&mut chunk)?, reader, chunk))).await?;
            let Some(offset) = offset else { break };
            frames
                .write(&name, (DATA, offset, chunk.len() as u64), &chunk)
                .await?;
        }
        frames.write(&name, (END, 0, 0), &[]).await?;
    }
    Ok(MAGIC.len() as u64 + frames.finish().await?)
}

pub(super) async fn send_unknown(
    snapshots: &[u32],
    to: &mut (impl AsyncWrite + Unpin),
) -> Result<(), Fault> {
    for number in snapshots {
        to.write_all(&UNKNOWN).await.map_err(interrupted)?;
        to.write_u32(*number).await.map_err(interrupted)?;
    }
    Ok(())
}

/// Reads up to the first frame, and returns the snapshots of [`send_unknown`].
pub(super) async fn receive_start(from: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u32>, Fault> {
    let mut snapshots = Vec::new();
    loop {
        match from.read_u64().await.map_err(interrupted)?.to_be_bytes() {
            MAGIC => return Ok(snapshots),
            UNKNOWN if snapshots.len() < UNKNOWN_MAX => {
                snapshots.push(from.read_u32().await.map_err(interrupted)?);
            }
            _ => return Err(invalid("the VM's files", "unknown stream format")),
        }
    }
}

/// Continues after [`receive_start`].
pub(super) async fn receive(
    pool: &FileVolumes,
    entries: Vec<Entry>,
    from: &mut (impl AsyncRead + Unpin),
) -> Result<(), Fault> {
    let mut frames = Frames::new(from);
    let (mut files, mut wanted, mut chunk) = (Vec::new(), 0_u64, Vec::new());
    for entry in entries {
        match frames.read(&entry.name(), &mut chunk).await? {
            (ABSENT, ..) if entry.is_optional() => {}
            (FILE, len, allocated) => {
                wanted = wanted.saturating_add(entry.space_needed(Size { len, allocated }));
                files.push((entry, len));
            }
            _ => return Err(invalid(&entry.name(), "the file is missing")),
        }
    }
    let checked = pool.clone();
    let left = blocking(move || checked.check_space(wanted)).await?;
    // The announced sizes are only the sender's claim.
    let mut used = 0_u64;
    for (entry, len) in files {
        let (name, pool) = (entry.name(), pool.clone());
        let data_end = if entry.is_head() { 0 } else { len };
        let mut writer = blocking(move || {
            let present = entry.role == Role::Base && entry.path.exists();
            (!present)
                .then(|| pool.create_entry(&entry, len))
                .transpose()
        })
        .await?;
        let mut position = 0;
        loop {
            let (offset, count) = match frames.read(&name, &mut chunk).await? {
                (END, ..) => break,
                (DATA, offset, count) => (offset, count),
                _ => return Err(invalid(&name, "unexpected frame")),
            };
            let end = offset
                .checked_add(count)
                .filter(|end| offset >= position && *end <= data_end);
            position = end.ok_or_else(|| invalid(&name, "block out of order or out of bounds"))?;
            let Some(file) = writer.take() else { continue };
            used += (position.div_ceil(BLOCK_BYTES) - offset / BLOCK_BYTES) * BLOCK_BYTES;
            if used > left {
                return Err(StorageError::Full { wanted: used, left }.into());
            }
            (writer, chunk) =
                blocking(move || file.write(offset, &chunk).map(|()| (Some(file), chunk))).await?;
        }
        if let Some(file) = writer {
            blocking(move || file.finish()).await?;
        }
    }
    Ok(())
}
