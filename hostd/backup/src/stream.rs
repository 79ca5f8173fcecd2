//! Files that are written and read in sequence, and whose size is not known beforehand.

use std::io::{self, BufReader, Read, Write};
use std::thread;

use crate::id::Id;
use crate::tree::Chunks;
use crate::{CHUNK_BYTES, Error, Progress, Result, SnapshotReader};

/// A file that a function writes during the backup.
pub struct Stream<'a> {
    /// The file name in the snapshot.
    pub name: String,
    /// Writes the contents. A flush ends the current chunk, so the data after it is deduplicated
    /// wherever it is in the file.
    pub write: Box<Contents<'a>>,
}

type Contents<'a> = dyn Fn(&mut dyn Write) -> io::Result<()> + 'a;

struct Chunker<'a> {
    store: &'a mut dyn FnMut(&[u8]) -> Result<Id>,
    pending: Vec<u8>,
    content: Chunks,
    size: u64,
    failure: Option<Error>,
}

impl Stream<'_> {
    /// Passes each chunk to `store`, and returns the chunks and their total size.
    pub(crate) fn cut(&self, store: &mut dyn FnMut(&[u8]) -> Result<Id>) -> Result<(Chunks, u64)> {
        let mut chunker = Chunker {
            store,
            pending: Vec::new(),
            content: Chunks::default(),
            size: 0,
            failure: None,
        };
        let written = (self.write)(&mut chunker).and_then(|()| chunker.flush());
        chunker.failure.map_or(Ok(()), Err)?;
        let name = self.name.clone();
        written.map_err(|error| Error::Source { name, error })?;
        Ok((chunker.content, chunker.size))
    }
}

impl Write for Chunker<'_> {
    fn write(&mut self, data: &[u8]) -> io::Result<usize> {
        if self.pending.len() == CHUNK_BYTES as usize {
            self.flush()?;
        }
        let length = data.len().min(CHUNK_BYTES as usize - self.pending.len());
        self.pending.extend_from_slice(&data[..length]);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        if self.failure.is_none() && !self.pending.is_empty() {
            match (self.store)(&self.pending) {
                Ok(id) => self.content.push(id, 1),
                Err(error) => self.failure = Some(error),
            }
            self.size += self.pending.len() as u64;
            self.pending.clear();
        }
        match self.failure {
            Some(_) => Err(io::Error::other("the backup has failed")),
            None => Ok(()),
        }
    }
}

impl SnapshotReader {
    /// Passes a file to `consume`, which runs on a thread of its own.
    pub fn read_stream(
        &self,
        name: &str,
        consume: impl FnOnce(&mut dyn Read) -> io::Result<()> + Send,
        progress: &Progress,
    ) -> Result<()> {
        let (input, mut output) = io::pipe().map_err(Error::Destination)?;
        let consume = move || {
            let mut input = BufReader::with_capacity(64 << 10, input);
            consume(&mut input)?;
            io::copy(&mut input, &mut io::sink()).map(drop)
        };
        thread::scope(|scope| {
            let builder = thread::Builder::new().name("backup".into());
            let consumer = (builder.spawn_scoped(scope, consume)).map_err(Error::Destination)?;
            let mut end = 0;
            let mut write = |offset: u64, data: &[u8]| {
                io::copy(&mut io::repeat(0).take(offset - end), &mut output)?;
                end = offset + data.len() as u64;
                output.write_all(data)
            };
            let sent = self.restore(name, &mut write, progress);
            let sent = sent.and_then(|size| write(size, &[]).map_err(Error::Destination));
            drop(output);
            let consumed = (consumer.join()).unwrap_or_else(|it| std::panic::resume_unwind(it));
            match sent {
                // The pipe breaks because the consumer has failed.
                Ok(()) | Err(Error::Destination(_)) => {
                    consumed.map_err(Error::Destination).and(sent)
                }
                Err(error) => Err(error),
            }
        })
    }
}
