//! Reads the concatenated members of a gzip or bzip2 file.
//!
//! Like the tools of those names, it ignores what follows the last member, such as padding or a
//! signature. Unlike them, it refuses trailing bytes that may be a damaged member, because ignoring
//! those would silently truncate a disk.

use std::io::{self, BufRead, Chain, Cursor, ErrorKind, Read};

use bzip2::bufread::BzDecoder;
use flate2::bufread::GzDecoder;

/// More trailing bytes than this, not counting zeros, are taken for lost data.
const TRAILING_BYTES_MAX: usize = 1 << 20;

/// The first bytes of a member.
type Magic = [u8; 3];
/// The bytes that were read to recognize a member, and the rest of the file.
type Input<R> = Chain<Cursor<Vec<u8>>, R>;

pub(super) struct Members<R, D> {
    /// `None` after the last member.
    decoder: Option<D>,
    magic: Magic,
    /// Shows that trailing bytes contain a member. It cannot occur in a Base64 signature.
    marker: Magic,
    open: fn(Input<R>) -> D,
    close: fn(D) -> Input<R>,
}

pub(super) fn gzip<R: BufRead>(source: R) -> Members<R, GzDecoder<Input<R>>> {
    // RFC 1952 §2.3.1: ID1, ID2 and the only compression method.
    let magic = [0x1f, 0x8b, 8];
    Members::new(
        source,
        (magic, magic),
        GzDecoder::new,
        GzDecoder::into_inner,
    )
}

pub(super) fn bzip2<R: BufRead>(source: R) -> Members<R, BzDecoder<Input<R>>> {
    // The marker is part of `1AY&SY`, which begins a member's first block.
    let (magic, marker) = (*b"BZh", *b"AY&");
    Members::new(
        source,
        (magic, marker),
        BzDecoder::new,
        BzDecoder::into_inner,
    )
}

impl<R: BufRead, D> Members<R, D> {
    fn new(
        source: R,
        (magic, marker): (Magic, Magic),
        open: fn(Input<R>) -> D,
        close: fn(D) -> Input<R>,
    ) -> Self {
        Self {
            decoder: Some(open(Cursor::new(Vec::new()).chain(source))),
            magic,
            marker,
            open,
            close,
        }
    }

    fn next_member(&self, finished: D) -> io::Result<Option<D>> {
        let (_, mut source) = (self.close)(finished).into_inner();
        let mut start = Vec::new();
        let mut head = source.by_ref().take(self.magic.len() as u64);
        head.read_to_end(&mut start)?;
        if start.is_empty() {
            return Ok(None);
        }
        // A header that is cut short or has one wrong byte is left to the decoder, which fails.
        let pairs = start.iter().zip(&self.magic);
        let is_member = pairs.filter(|(a, b)| a == b).count() >= start.len().min(2);
        let input = Cursor::new(start).chain(source);
        match is_member {
            true => Ok(Some((self.open)(input))),
            false => check_trailing(input, self.marker).map(|()| None),
        }
    }
}

impl<R: BufRead, D: Read> Read for Members<R, D> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(decoder) = &mut self.decoder {
            let read = decoder.read(buffer)?;
            if read > 0 || buffer.is_empty() {
                return Ok(read);
            }
            if let Some(finished) = self.decoder.take() {
                self.decoder = self.next_member(finished)?;
            }
        }
        Ok(0)
    }
}

fn check_trailing(mut rest: impl BufRead, marker: Magic) -> io::Result<()> {
    let (mut window, mut count): (Magic, usize) = ([0; 3], 0);
    loop {
        let bytes = rest.fill_buf()?;
        if bytes.is_empty() {
            return Ok(());
        }
        for byte in bytes {
            window = [window[1], window[2], *byte];
            count += usize::from(*byte != 0);
            if window == marker || count > TRAILING_BYTES_MAX {
                let cause = "a further member is damaged";
                return Err(io::Error::new(ErrorKind::InvalidData, cause));
            }
        }
        let len = bytes.len();
        rest.consume(len);
    }
}

#[cfg(test)]
mod tests {
    use std::io::BufReader;

    use super::*;

    /// Decodes a file with a buffer of one byte, so that every header crosses its end.
    type Decode = fn(&[u8]) -> io::Result<Vec<u8>>;

    fn all(mut reader: impl Read) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        reader.read_to_end(&mut bytes).map(|_| bytes)
    }

    /// Each format's decoder, and a member that holds `disk`.
    fn formats() -> [(Decode, Vec<u8>); 2] {
        let gz = flate2::bufread::GzEncoder::new(&b"disk"[..], flate2::Compression::fast());
        let bz = ::bzip2::bufread::BzEncoder::new(&b"disk"[..], ::bzip2::Compression::fast());
        let gunzip: Decode = |file| all(gzip(BufReader::with_capacity(1, file)));
        let bunzip: Decode = |file| all(bzip2(BufReader::with_capacity(1, file)));
        [(gunzip, all(gz).unwrap()), (bunzip, all(bz).unwrap())]
    }

    #[test]
    fn padding_and_text_after_the_last_member_are_ignored() {
        for (decode, member) in formats() {
            for trailing in [
                &b""[..],
                b"\0",
                b"\n",
                &[0; 4096],
                b"\0\0{\"signed\": true}",
                b"-----BEGIN PGP SIGNATURE-----\n\niQBZh91A",
            ] {
                let file = [&member[..], &member[..], trailing].concat();
                assert_eq!(decode(&file).unwrap(), b"diskdisk", "{trailing:?}");
            }
        }
    }

    #[test]
    fn a_truncated_or_corrupt_further_member_is_refused() {
        for (decode, member) in formats() {
            let mut tails = Vec::from_iter((1..member.len()).map(|len| member[..len].to_vec()));
            // Each byte of the magic number, and one of the checksum or the end marker.
            for index in [0, 1, 2, member.len() - 6] {
                let mut corrupt = member.clone();
                corrupt[index] ^= 0x55;
                tails.push(corrupt);
            }
            tails.push([&[0; 512][..], &member[..]].concat());
            tails.push(vec![0x55; TRAILING_BYTES_MAX + 1]);
            for (case, tail) in tails.iter().enumerate() {
                let file = [&member[..], &tail[..]].concat();
                assert!(decode(&file).is_err(), "case {case}");
            }
        }
    }
}
