//! The transmission phase. Requests are answered one at a time, in order.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::task::TaskTracker;

use super::{Export, REQUEST_BYTES_MAX, Stream, send, violation};
use crate::CHUNK_BYTES;

const REQUEST_MAGIC: u32 = 0x2560_9513;
const SIMPLE_MAGIC: u32 = 0x6744_6698;
const STRUCTURED_MAGIC: u32 = 0x668e_33ef;

const CMD_READ: u16 = 0;
const CMD_WRITE: u16 = 1;
const CMD_DISC: u16 = 2;
const CMD_TRIM: u16 = 4;
const CMD_WRITE_ZEROES: u16 = 6;
const CMD_BLOCK_STATUS: u16 = 7;
const FLAG_REQ_ONE: u16 = 1 << 3;

const TYPE_OFFSET_DATA: u16 = 1;
const TYPE_BLOCK_STATUS: u16 = 5;
const TYPE_ERROR: u16 = 1 << 15 | 1;

const EPERM: u32 = 1;
const EIO: u32 = 5;
const EINVAL: u32 = 22;

/// For each context of a reply. The client asks again for the rest.
const DESCRIPTORS_MAX: usize = 4096;

/// The value is the context's ID.
#[derive(Clone, Copy)]
pub(super) enum Context {
    Allocation = 1,
    Dirty = 2,
}

pub(super) struct Session {
    pub(super) export: Arc<Export>,
    pub(super) is_structured: bool,
    pub(super) contexts: Vec<Context>,
    pub(super) _permit: OwnedSemaphorePermit,
}

struct Reply<'a> {
    stream: &'a mut dyn Stream,
    cookie: [u8; 8],
    is_structured: bool,
}

impl Session {
    pub(super) async fn transmit(
        &self,
        stream: &mut dyn Stream,
        tasks: &TaskTracker,
    ) -> io::Result<()> {
        loop {
            if stream.read_u32().await? != REQUEST_MAGIC {
                return Err(violation("invalid request magic"));
            }
            let (flags, command) = (stream.read_u16().await?, stream.read_u16().await?);
            let cookie = stream.read_u64().await?.to_be_bytes();
            let (offset, length) = (stream.read_u64().await?, stream.read_u32().await?);
            if command == CMD_WRITE {
                if length > REQUEST_BYTES_MAX {
                    return Err(violation("write too long"));
                }
                let mut payload = (&mut *stream).take(length.into());
                tokio::io::copy(&mut payload, &mut tokio::io::sink()).await?;
            }
            let end = offset.checked_add(length.into());
            let range = end
                .filter(|end| length > 0 && *end <= self.export.size)
                .map(|end| offset..end);
            let mut reply = Reply {
                stream: &mut *stream,
                cookie,
                is_structured: self.is_structured,
            };
            match (command, range) {
                (CMD_DISC, _) => return Ok(()),
                (CMD_READ, Some(range)) if flags == 0 && length <= REQUEST_BYTES_MAX => {
                    self.read(&mut reply, range, tasks).await?;
                }
                (CMD_BLOCK_STATUS, Some(range))
                    if flags & !FLAG_REQ_ONE == 0 && !self.contexts.is_empty() =>
                {
                    let count_max = if flags == 0 { DESCRIPTORS_MAX } else { 1 };
                    self.block_status(&mut reply, range, count_max, tasks)
                        .await?;
                }
                (CMD_WRITE | CMD_TRIM | CMD_WRITE_ZEROES, _) => {
                    reply.error(EPERM, "the export is read-only").await?;
                }
                _ => reply.error(EINVAL, "invalid request").await?,
            }
        }
    }

    async fn read(
        &self,
        reply: &mut Reply<'_>,
        range: Range<u64>,
        tasks: &TaskTracker,
    ) -> io::Result<()> {
        let mut offset = range.start;
        while offset < range.end {
            let (export, length) = (self.export.clone(), CHUNK_BYTES.min(range.end - offset));
            let read = tasks.spawn_blocking(move || {
                let mut data = vec![0; length as usize];
                export.source.read_at(&mut data, offset).map(|()| data)
            });
            let data = match read.await? {
                Ok(data) => data,
                // A simple reply cannot report an error after its first byte.
                Err(error) if !self.is_structured && offset > range.start => return Err(error),
                Err(error) => return reply.error(EIO, &error.to_string()).await,
            };
            if self.is_structured {
                let is_last = offset + length == range.end;
                reply
                    .chunk(TYPE_OFFSET_DATA, is_last, &offset.to_be_bytes(), &data)
                    .await?;
            } else {
                if offset == range.start {
                    reply.simple(0).await?;
                }
                reply.data(&data).await?;
            }
            offset += length;
        }
        Ok(())
    }

    async fn block_status(
        &self,
        reply: &mut Reply<'_>,
        range: Range<u64>,
        count_max: usize,
        tasks: &TaskTracker,
    ) -> io::Result<()> {
        for (number, &context) in self.contexts.iter().enumerate() {
            // The flags inside and outside of the extents.
            let (extents, flags) = match (context, &self.export.dirty_bitmap) {
                (Context::Dirty, Some(bitmap)) => (&bitmap.extents, [1, 0]),
                // `NBD_STATE_HOLE` and `NBD_STATE_ZERO`.
                _ => {
                    let export = self.export.clone();
                    let compute = move || export.allocated.is_ok();
                    tasks.spawn_blocking(compute).await?;
                    match &*self.export.allocated {
                        Ok(extents) => (extents, [0, 3]),
                        Err(error) => return reply.error(EIO, &error.to_string()).await,
                    }
                }
            };
            let descriptors = descriptors(extents, flags, range.clone(), count_max);
            let (id, is_last) = (context as u32, number + 1 == self.contexts.len());
            reply
                .chunk(TYPE_BLOCK_STATUS, is_last, &id.to_be_bytes(), &descriptors)
                .await?;
        }
        Ok(())
    }
}

fn descriptors(
    extents: &[Range<u64>],
    [inside, outside]: [u32; 2],
    mut range: Range<u64>,
    count_max: usize,
) -> Vec<u8> {
    let mut encoded = Vec::new();
    while !range.is_empty() && encoded.len() < 8 * count_max {
        let next = extents.get(extents.partition_point(|it| it.end <= range.start));
        let (end, flags) = match next {
            Some(extent) if extent.start <= range.start => (extent.end, inside),
            Some(extent) => (extent.start, outside),
            None => (range.end, outside),
        };
        let end = end.min(range.end);
        encoded.extend(((end - range.start) as u32).to_be_bytes());
        encoded.extend(flags.to_be_bytes());
        range.start = end;
    }
    encoded
}

impl Reply<'_> {
    async fn error(&mut self, code: u32, message: &str) -> io::Result<()> {
        if !self.is_structured {
            return self.simple(code).await;
        }
        let message = &message[..message.floor_char_boundary(256)];
        let head = [
            &code.to_be_bytes()[..],
            &(message.len() as u16).to_be_bytes(),
        ]
        .concat();
        self.chunk(TYPE_ERROR, true, &head, message.as_bytes())
            .await
    }

    async fn simple(&mut self, code: u32) -> io::Result<()> {
        send(
            self.stream,
            &[
                &SIMPLE_MAGIC.to_be_bytes(),
                &code.to_be_bytes(),
                &self.cookie,
            ],
        )
        .await
    }

    async fn chunk(
        &mut self,
        kind: u16,
        is_last: bool,
        head: &[u8],
        data: &[u8],
    ) -> io::Result<()> {
        let parts: [&[u8]; 6] = [
            &STRUCTURED_MAGIC.to_be_bytes(),
            &u16::from(is_last).to_be_bytes(),
            &kind.to_be_bytes(),
            &self.cookie,
            &((head.len() + data.len()) as u32).to_be_bytes(),
            head,
        ];
        send(self.stream, &parts).await?;
        self.data(data).await
    }

    async fn data(&mut self, data: &[u8]) -> io::Result<()> {
        self.stream.write_all(data).await?;
        self.stream.flush().await
    }
}
