//! What a saved machine looks like (`docs/saved-state.md`): a header, then records, each with a checksum that goes on from the
//! one before it. So what is damaged, cut off, left out or moved is found when it is read, before any of it is used.
//!
//! Records are written and read from one end to the other, over a socket too. In a file they come after the machine's memory, and its
//! [`Cover`] says where. Integers are little-endian.

use std::fs::File;
use std::io::{self, BufWriter, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use flate2::Crc;

/// What the records of a machine begin with.
const MAGIC: [u8; 8] = *b"LQXSTATE";
/// What a file with a saved machine begins with, once it is whole.
const WHOLE: [u8; 8] = *b"LQXSAVED";
/// The same for a file whose memory and records are encrypted.
const ENCRYPTED: [u8; 8] = *b"LQXCRYPT";
/// What it begins with once the machine has gone on from it.
const VOID: [u8; 8] = *b"LQXVOID\0";
/// Counts the changes of the format, and of what has to be understood of it. A new version of a part has its own number. The first had
/// memory among its records, and never left our hands.
pub const VERSION: u32 = 2;
const HEADER_BYTES: usize = 16;
const COVER_BYTES: usize = 20;
const RECORD_HEADER_BYTES: usize = 12;
/// The longest record without its header.
pub const RECORD_MAX: usize = 1 << 20;

/// What is in a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A piece of the document that describes the machine, in JSON.
    Document,
    /// Where memory is in the file, and what it sums up to ([`super::image`]).
    Memory,
    /// Nothing: here it ends.
    End,
}

impl Kind {
    fn number(self) -> u32 {
        match self {
            Self::Document => 1,
            Self::End => 3,
            Self::Memory => 5,
        }
    }

    fn of(number: u32) -> Option<Self> {
        [Self::Document, Self::Memory, Self::End]
            .into_iter()
            .find(|kind| kind.number() == number)
    }
}

/// Why a file is not a machine to go on from.
#[derive(Debug, thiserror::Error)]
pub enum FormatError {
    /// It is something else.
    #[error("the file is not a saved VM state")]
    Other,
    /// The machine has gone on from it already, and its disks with it.
    #[error("the VM has already been resumed from this saved state")]
    Void,
    /// A newer program wrote it.
    #[error("the saved state has version {version}; this VMM supports {VERSION}")]
    Newer {
        /// Its version.
        version: u32,
    },
    /// It ends too early.
    #[error("the saved state is incomplete")]
    Truncated,
    /// A checksum is wrong.
    #[error("the saved state is damaged")]
    Damaged,
    /// It is encrypted, and the configuration has no key.
    #[error("the saved state is encrypted, but no key was provided")]
    NoKey,
    /// Its records do not decrypt.
    #[error("could not decrypt the saved state: the key is wrong or the file is damaged")]
    WrongKey,
    /// The host could not read it.
    #[error("could not read the saved state")]
    Read(#[source] io::Error),
}

impl From<io::Error> for FormatError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            ErrorKind::UnexpectedEof => Self::Truncated,
            _ => Self::Read(error),
        }
    }
}

fn sum(parts: &[&[u8]]) -> u32 {
    let mut crc = Crc::new();
    parts.iter().for_each(|part| crc.update(part));
    crc.sum()
}

fn record_header(kind: u32, len: u32, before: u32, parts: &[&[u8]]) -> [u8; RECORD_HEADER_BYTES] {
    let mut header = [0; RECORD_HEADER_BYTES];
    header[..4].copy_from_slice(&kind.to_le_bytes());
    header[4..8].copy_from_slice(&len.to_le_bytes());
    let mut crc = Crc::new();
    crc.update(&before.to_le_bytes());
    crc.update(&header[..8]);
    parts.iter().for_each(|part| crc.update(part));
    header[8..].copy_from_slice(&crc.sum().to_le_bytes());
    header
}

/// Writes a saved machine.
pub struct Writer<W: Write> {
    to: BufWriter<W>,
    /// The last record's checksum.
    before: u32,
}

impl<W: Write> Writer<W> {
    /// Begins with the header.
    ///
    /// # Errors
    /// Those of `to`, as with all that follows.
    pub fn new(to: W) -> io::Result<Self> {
        let mut header = [MAGIC.as_slice(), &VERSION.to_le_bytes()].concat();
        let before = sum(&[&header]);
        header.extend(before.to_le_bytes());
        let mut to = BufWriter::with_capacity(RECORD_MAX / 4, to);
        to.write_all(&header)?;
        Ok(Self { to, before })
    }

    /// Writes a record of these parts, one after the other, of [`RECORD_MAX`] bytes at most.
    pub fn record(&mut self, kind: Kind, parts: &[&[u8]]) -> io::Result<()> {
        let len: usize = parts.iter().map(|part| part.len()).sum();
        let len = u32::try_from(len)
            .ok()
            .filter(|len| *len <= RECORD_MAX as u32);
        let len = len.ok_or(ErrorKind::InvalidInput)?;
        let header = record_header(kind.number(), len, self.before, parts);
        let [.., a, b, c, d] = header;
        self.before = u32::from_le_bytes([a, b, c, d]);
        self.to.write_all(&header)?;
        parts.iter().try_for_each(|part| self.to.write_all(part))
    }

    /// Writes the end, and hands back where it was written to.
    pub fn end(mut self) -> io::Result<W> {
        self.record(Kind::End, &[])?;
        self.to.into_inner().map_err(|error| error.into_error())
    }
}

/// Reads a saved machine.
pub struct Reader<R> {
    from: R,
    before: u32,
    record: Vec<u8>,
}

impl<R: Read> Reader<R> {
    /// Reads the header.
    ///
    /// # Errors
    /// It is not one, or of a newer program.
    pub fn new(mut from: R) -> Result<Self, FormatError> {
        let mut header = [0; HEADER_BYTES];
        from.read_exact(&mut header)?;
        let (told, checksum) = header.split_at(HEADER_BYTES - 4);
        if !told.starts_with(&MAGIC) {
            return Err(FormatError::Other);
        }
        let before = sum(&[told]);
        if before.to_le_bytes() != checksum {
            return Err(FormatError::Damaged);
        }
        let [.., a, b, c, d] = *told else {
            return Err(FormatError::Damaged);
        };
        let version = u32::from_le_bytes([a, b, c, d]);
        match version {
            VERSION => {}
            0 | 1 => return Err(FormatError::Other),
            _ => return Err(FormatError::Newer { version }),
        }
        let record = Vec::new();
        Ok(Self {
            from,
            before,
            record,
        })
    }

    /// The next record, whose checksum is right.
    ///
    /// # Errors
    /// There is none, or it is damaged.
    pub fn next_record(&mut self) -> Result<(Kind, &[u8]), FormatError> {
        let mut header = [0; RECORD_HEADER_BYTES];
        self.from.read_exact(&mut header)?;
        let [k0, k1, k2, k3, l0, l1, l2, l3, ..] = header;
        let number = u32::from_le_bytes([k0, k1, k2, k3]);
        let len = u32::from_le_bytes([l0, l1, l2, l3]);
        let bytes = usize::try_from(len).ok().filter(|len| *len <= RECORD_MAX);
        self.record.resize(bytes.ok_or(FormatError::Damaged)?, 0);
        self.from.read_exact(&mut self.record)?;
        if record_header(number, len, self.before, &[&self.record]) != header {
            return Err(FormatError::Damaged);
        }
        let [.., a, b, c, d] = header;
        self.before = u32::from_le_bytes([a, b, c, d]);
        let kind = Kind::of(number).ok_or(FormatError::Damaged)?;
        Ok((kind, &self.record))
    }
}

/// The first bytes of a file with a saved machine. They are written last: a file that has them is whole.
pub struct Cover;

impl Cover {
    /// What it takes of the file; memory comes after it.
    pub const ROOM: u64 = 4096;

    /// Puts it on a file whose records begin at `records`. All of it is durable on return.
    ///
    /// # Errors
    /// Nobody is to go on from the file.
    pub fn put(file: &File, records: u64) -> io::Result<()> {
        Self::write(file, WHOLE, records)
    }

    /// Like [`Self::put`], for an encrypted file.
    pub(super) fn put_encrypted(file: &File, records: u64) -> io::Result<()> {
        Self::write(file, ENCRYPTED, records)
    }

    fn write(file: &File, magic: [u8; 8], records: u64) -> io::Result<()> {
        // What it stands for has to be there before it is.
        file.sync_data()?;
        let mut cover = [magic, records.to_le_bytes()].concat();
        cover.extend(sum(&[&cover]).to_le_bytes());
        file.write_all_at(&cover, 0)?;
        file.sync_data()
    }

    /// Seeks to the file's first record. Returns whether the file is encrypted.
    ///
    /// # Errors
    /// It is no file with a saved machine, or none to go on from.
    pub fn open(file: &mut File) -> Result<bool, FormatError> {
        let mut cover = [0; COVER_BYTES];
        file.read_exact_at(&mut cover, 0)?;
        if cover.starts_with(&VOID) {
            return Err(FormatError::Void);
        }
        let (told, checksum) = cover.split_at(COVER_BYTES - 4);
        let Some(records) = told.strip_prefix(&WHOLE).or(told.strip_prefix(&ENCRYPTED)) else {
            return Err(FormatError::Other);
        };
        if sum(&[told]).to_le_bytes() != checksum {
            return Err(FormatError::Damaged);
        }
        let records = records.try_into().map_err(|_| FormatError::Damaged)?;
        file.seek(SeekFrom::Start(u64::from_le_bytes(records)))?;
        Ok(told.starts_with(&ENCRYPTED))
    }
}

/// Makes the file one that nobody goes on from any more; it is durably so on return.
///
/// # Errors
/// It may be void or not.
pub fn make_void(file: &File) -> io::Result<()> {
    file.write_all_at(&VOID, 0)?;
    file.sync_data()
}

/// Whether a machine has gone on from this file.
///
/// # Errors
/// It could not be read.
pub fn is_void(file: &File) -> io::Result<bool> {
    let mut start = [0; VOID.len()];
    match file.read_exact_at(&mut start, 0) {
        Ok(()) => Ok(start == VOID),
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A small file with all kinds of records.
    fn example() -> Vec<u8> {
        let mut writer = Writer::new(vec![]).unwrap();
        writer.record(Kind::Document, &[b"{\"a\":", b"1}"]).unwrap();
        writer.record(Kind::Memory, &[&[7; 12], &[1; 40]]).unwrap();
        writer.end().unwrap()
    }

    fn read(bytes: &[u8]) -> Result<Vec<(Kind, Vec<u8>)>, FormatError> {
        let mut reader = Reader::new(bytes)?;
        let mut records = vec![];
        loop {
            match reader.next_record()? {
                (Kind::End, _) => return Ok(records),
                (kind, record) => records.push((kind, record.to_vec())),
            }
        }
    }

    #[test]
    fn records_come_back_as_they_were_written() {
        let records = read(&example()).unwrap();
        let memory = [[7; 12].as_slice(), &[1; 40]].concat();
        let expected = [
            (Kind::Document, b"{\"a\":1}".to_vec()),
            (Kind::Memory, memory),
        ];
        assert_eq!(records, expected);
    }

    #[test]
    fn a_file_that_was_cut_anywhere_is_not_complete() {
        let bytes = example();
        for len in 0..bytes.len() {
            let refused = read(&bytes[..len]);
            assert!(matches!(refused, Err(FormatError::Truncated)), "{len}");
        }
    }

    #[test]
    fn no_byte_can_be_changed_unseen() {
        let bytes = example();
        for at in 0..bytes.len() {
            for flip in [1, 0x80, 0xff] {
                let mut changed = bytes.clone();
                changed[at] ^= flip;
                let refused = read(&changed).unwrap_err();
                let newer = matches!(refused, FormatError::Newer { .. });
                assert!(!newer, "byte {at}: {refused}");
            }
        }
    }

    #[test]
    fn records_that_were_left_out_or_moved_are_seen() {
        let mut writer = Writer::new(vec![]).unwrap();
        for byte in 0..3 {
            writer.record(Kind::Memory, &[&[byte; 20]]).unwrap();
        }
        let bytes = writer.end().unwrap();
        let record = |at: usize| &bytes[HEADER_BYTES + at * 32..][..32];
        let (head, end) = (&bytes[..HEADER_BYTES], &bytes[HEADER_BYTES + 96..]);
        for order in [vec![0, 2], vec![1, 0, 2], vec![0, 1, 1, 2], vec![]] {
            let records: Vec<_> = order.into_iter().map(record).collect();
            let forged = [head, &records.concat(), end].concat();
            assert!(matches!(read(&forged), Err(FormatError::Damaged)));
        }
    }

    #[test]
    fn what_is_newer_or_something_else_is_told_apart() {
        let with = |version: u32| {
            let mut header = [MAGIC.as_slice(), &version.to_le_bytes()].concat();
            header.extend(sum(&[&header]).to_le_bytes());
            read(&header).unwrap_err()
        };
        assert!(matches!(with(3), FormatError::Newer { version: 3 }));
        assert!(matches!(with(1), FormatError::Other));
        assert!(matches!(read(&[0; 64]), Err(FormatError::Other)));
    }

    #[test]
    fn a_file_is_whole_once_it_has_its_cover_until_it_is_void() {
        let mut file = tempfile::tempfile().unwrap();
        let open = |file: &mut File| Cover::open(file).map(|_| file.stream_position().unwrap());
        assert!(matches!(open(&mut file), Err(FormatError::Truncated)));
        file.write_all_at(&example(), 9000).unwrap();
        assert!(matches!(open(&mut file), Err(FormatError::Other)));
        Cover::put(&file, 9000).unwrap();
        assert_eq!(open(&mut file).unwrap(), 9000);
        for at in 0..COVER_BYTES as u64 {
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).unwrap();
            file.write_all_at(&[byte[0] ^ 4], at).unwrap();
            let refused = open(&mut file).unwrap_err();
            let told = matches!(refused, FormatError::Other | FormatError::Damaged);
            assert!(told, "byte {at}: {refused}");
            file.write_all_at(&byte, at).unwrap();
        }
        make_void(&file).unwrap();
        assert!(matches!(open(&mut file), Err(FormatError::Void)));
    }
}
