//! Answers the block requests of a reader's VM from the backup. The VM is not trusted.
//!
//! Each disk has one request in flight, which bounds what the VM can make the daemon hold.

use std::io;
use std::time::Duration;

use api::FaultCode;
use futures_util::future::join_all;
use hostd_backup::CHUNK_BYTES;
use hostd_sys::fault;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::timeout;
use vmm::disk::on_demand::wire::{Reply, Request};

use super::super::source::Open;
use super::super::wait_fault;
use super::{Reader, ReaderError};
use crate::host::ReaderDisk;
use crate::metrics::Metrics;

/// Longer than the probe of an NFS server, whose error is more precise.
const READ_WITHIN: Duration = Duration::from_secs(90);
/// A sequential read fetches the chunks up to the next multiple of this in parallel.
const READ_AHEAD_BYTES: u64 = 4 * CHUNK_BYTES;

/// The daemon's and the VM's ends of a socket for each disk.
pub(super) fn sockets(sizes: &[u64]) -> io::Result<(Vec<UnixStream>, Vec<ReaderDisk>)> {
    let (mut sockets, mut disks) = (Vec::new(), Vec::new());
    for size_bytes in sizes {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        sockets.push(UnixStream::from_std(ours)?);
        disks.push(ReaderDisk::new(theirs.into(), *size_bytes));
    }
    Ok((sockets, disks))
}

/// Returns when all sockets are closed. A failure ends the reader.
pub(super) async fn serve(
    reader: &Reader,
    open: &Open,
    sockets: Vec<UnixStream>,
    metrics: &Metrics,
) {
    let mut disks = Vec::new();
    for (disk, socket) in sockets.into_iter().enumerate() {
        disks.push(answer_all(reader, open, disk, socket, metrics));
    }
    join_all(disks).await;
}

async fn answer_all(
    reader: &Reader,
    open: &Open,
    disk: usize,
    mut socket: UnixStream,
    metrics: &Metrics,
) {
    let (mut bytes, mut run) = ([0; Request::BYTES], 0..0);
    while socket.read_exact(&mut bytes).await.is_ok() {
        let request = match Request::decode(&bytes) {
            Ok(request) => request,
            Err(error) => return reader.end(ReaderError::Vm(error.to_string())),
        };
        let range = request.range();
        let is_sequential = run.end == range.start;
        run = if is_sequential {
            run.start
        } else {
            range.start
        }..range.end;
        let reads_ahead = run.end - run.start > CHUNK_BYTES;
        let reading = open.run(move |disks| {
            let disk = &disks[disk];
            if reads_ahead && range.end < disk.size() {
                disk.prefetch(range.start..range.end.next_multiple_of(READ_AHEAD_BYTES));
            }
            // The catalog rounds the size up to whole MiB.
            let (start, end) = (range.start.min(disk.size()), range.end.min(disk.size()));
            let mut data = disk.read(start, (end - start) as usize, None)?;
            data.resize(request.len as usize, 0);
            Ok(data)
        });
        let read = timeout(READ_WITHIN, reading).await.unwrap_or_else(|_| {
            let silent = format!("it has not answered for {} s", READ_WITHIN.as_secs());
            let cause = (reader.progress.wait()).map_or(silent, |it| wait_fault(it).cause);
            let next = "check the backup server and the network, then repeat the request";
            Err(fault(FaultCode::Unavailable, cause, next))
        });
        metrics.backup_files_fetched(open.take_fetched_bytes());
        let reply = match &read {
            Ok(data) => Reply::Data(data),
            Err(fault) if fault.code == FaultCode::ChecksumMismatch => {
                (reader.damage).send_replace(Some(reader.repository_error(fault.clone())));
                Reply::Failed("damaged")
            }
            Err(fault) => return reader.end(reader.repository_error(fault.clone())),
        };
        // The next read of the socket fails too.
        let _ = socket.write_all(&reply.header(&request)).await;
        let _ = socket.write_all(reply.payload()).await;
    }
}
