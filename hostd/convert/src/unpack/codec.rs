//! Decompresses a file into the scratch file. Concatenated streams, which parallel compressors
//! write, are read to the end, and checksums are verified.

use std::io::{self, BufRead, BufReader, Read};

use flate2::Crc;
use flate2::bufread::DeflateDecoder;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use ruzstd::decoding::{BlockDecodingStrategy, FrameDecoder};
use vmm::disk::content::Parts;

use super::{Unpacker, members};
use crate::convert::ConvertError;

/// Largest dictionary or window: that of `zstd --long`, and twice that of `xz -9`.
const WINDOW_MAX: u32 = 128 << 20;
const CHUNK_BYTES: usize = 256 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Codec {
    Gzip,
    Xz,
    Zstd,
    Bzip2,
    /// A ZIP member, with the size and CRC-32 from its directory entry.
    Zip {
        deflated: bool,
        size: u64,
        crc: u32,
    },
}

impl Unpacker<'_> {
    pub(crate) fn decompress(&mut self, file: &Parts, codec: Codec) -> Result<Parts, ConvertError> {
        let start = self.require_scratch()?.end();
        let mut failure = None;
        let source = Source {
            file,
            position: 0,
            failure: &mut failure,
        };
        let source = BufReader::with_capacity(CHUNK_BYTES, source);
        let result = match codec {
            Codec::Gzip => self.spool("gzip", members::gzip(source), None),
            Codec::Bzip2 => self.spool("bzip2", members::bzip2(source), None),
            Codec::Xz => {
                let memory_kib = WINDOW_MAX / 1024 + 1024;
                let decoder = lzma_rust2::XzReader::new_mem_limit(source, true, memory_kib);
                self.spool("xz", decoder, None)
            }
            Codec::Zstd => self.spool("zstd", ZstdFrames::new(source), None),
            Codec::Zip {
                deflated,
                size,
                crc,
            } => {
                self.check_size(start.saturating_add(size))?;
                match deflated {
                    true => self.spool("ZIP", DeflateDecoder::new(source).take(size), Some(crc)),
                    false => self.spool("ZIP", source, Some(crc)),
                }
            }
        };
        // A read error of the host is not the fault of the image.
        failure.map_or(result, Err)?;
        Ok(self.require_scratch()?.since(start))
    }

    fn spool(
        &mut self,
        name: &str,
        mut decoder: impl Read,
        expected_crc: Option<u32>,
    ) -> Result<(), ConvertError> {
        let damaged = |cause: &dyn std::fmt::Display| {
            ConvertError::damaged(format!("the {name} data cannot be decompressed: {cause}"))
        };
        let (mut chunk, mut crc) = (Vec::with_capacity(CHUNK_BYTES), Crc::new());
        loop {
            chunk.clear();
            let mut limited = decoder.by_ref().take(CHUNK_BYTES as u64);
            let read = limited.read_to_end(&mut chunk);
            let read = read.map_err(|error| damaged(&error))? as u64;
            if read == 0 {
                break;
            }
            if expected_crc.is_some() {
                crc.update(&chunk);
            }
            let end = self.require_scratch()?.end();
            self.check_size(end + read)?;
            self.require_scratch()?.append(&chunk)?;
            self.advance(read)?;
        }
        match expected_crc {
            Some(expected) if expected != crc.sum() => Err(damaged(&"checksum mismatch")),
            _ => Ok(()),
        }
    }
}

/// Reads a file from its start.
struct Source<'a> {
    file: &'a Parts,
    position: u64,
    failure: &'a mut Option<ConvertError>,
}

impl Read for Source<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = (self.file.length() - self.position).min(buffer.len() as u64);
        if let Err(error) = self.file.read(self.position, &mut buffer[..len as usize]) {
            *self.failure = Some(error.into());
            return Err(io::ErrorKind::Other.into());
        }
        self.position += len;
        Ok(len as usize)
    }
}

/// Decodes all frames of a zstd file (RFC 8878 §3.1).
struct ZstdFrames<R> {
    source: R,
    decoder: FrameDecoder,
    in_frame: bool,
}

impl<R: BufRead> ZstdFrames<R> {
    fn new(source: R) -> Self {
        let mut decoder = FrameDecoder::new();
        decoder.set_max_window_size(WINDOW_MAX.into());
        Self {
            source,
            decoder,
            in_frame: false,
        }
    }

    fn start_frame(&mut self) -> io::Result<()> {
        match self.decoder.reset(&mut self.source) {
            Ok(()) => self.in_frame = true,
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame {
                length,
                ..
            })) => {
                let (mut left, mut skipped) = (length as usize, [0; 512]);
                while left > 0 {
                    let len = left.min(skipped.len());
                    self.source.read_exact(&mut skipped[..len])?;
                    left -= len;
                }
            }
            Err(error) => return Err(io::Error::other(error)),
        }
        Ok(())
    }
}

impl<R: BufRead> Read for ZstdFrames<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            if !self.in_frame {
                if self.source.fill_buf()?.is_empty() {
                    return Ok(0);
                }
                self.start_frame()?;
            } else if self.decoder.can_collect() > 0 {
                return self.decoder.read(buffer);
            } else if self.decoder.is_finished() {
                self.in_frame = false;
                let stored = self.decoder.get_checksum_from_data();
                if stored.is_some() && stored != self.decoder.get_calculated_checksum() {
                    return Err(io::Error::other("checksum mismatch"));
                }
            } else {
                let one_block = BlockDecodingStrategy::UptoBlocks(1);
                let decoded = self.decoder.decode_blocks(&mut self.source, one_block);
                decoded.map_err(io::Error::other)?;
            }
        }
    }
}
