//! A guest's memory on its way from its VM's process to whoever asked. It holds all the guest's secrets, and nothing of it stays here.
//!
//! ```text
//!   VM process ── pipe ──► this ──► the reply       a reader that leaves breaks the pipe, and the guest goes on
//! ```

use std::future::ready;
use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt, stream};
use hostd_sys::tasks::spawn;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::{self, Receiver};
use vmm::control::Operation;

use super::control::{ControlError, ask_with};
use crate::Dump;

/// How long the vCPUs may take to stand, and memory to be looked through.
const BEGIN_WITHIN: Duration = Duration::from_secs(30);
/// How long all of it may take. A reader that stops reading is given up by the VM's process, long before.
const DUMP_WITHIN: Duration = Duration::from_secs(24 * 3600);
/// Bytes taken at once, which is what a pipe holds.
const CHUNK_LEN: usize = 64 * 1024;

/// Has a VM's process write its guest's memory. Its last word is the end, or an error if it is not whole.
///
/// # Errors
/// It does not even begin.
pub(super) async fn take(control: PathBuf) -> Result<Dump, ControlError> {
    crate::loading::await_memory(&control).await;
    let (writer, mut reader) = pipe::pipe()?;
    let writer = writer.into_nonblocking_fd()?;
    let asked = spawn(async move {
        let pipe = [writer.as_fd()];
        let asked = ask_with(&control, Operation::Dump, &pipe, DUMP_WITHIN);
        asked.await.map(drop)
    });
    let first = tokio::time::timeout(BEGIN_WITHIN, next(&mut reader)).await;
    let first = first.map_err(|_| ControlError::Timeout)??;
    if first.is_empty() {
        asked.await.map_err(io::Error::other)??;
        return Err(ControlError::Closed);
    }
    let rest = stream::try_unfold((reader, asked), |(mut reader, asked)| async move {
        let chunk = next(&mut reader).await?;
        if chunk.is_empty() {
            let whole = asked.await.map_err(io::Error::other)?;
            return whole.map(|()| None).map_err(io::Error::other);
        }
        Ok(Some((chunk, (reader, asked))))
    });
    Ok(stream::once(ready(Ok(first))).chain(rest).boxed())
}

/// Nothing at the end.
async fn next(reader: &mut Receiver) -> io::Result<Bytes> {
    let mut chunk = BytesMut::with_capacity(CHUNK_LEN);
    reader.read_buf(&mut chunk).await?;
    Ok(chunk.freeze())
}
