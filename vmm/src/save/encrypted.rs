//! The records of an encrypted saved state, as a stream of bytes.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;

use crate::crypt::{CryptFile, Key, SECTOR};

/// Either reads or writes, starting at a sector boundary.
pub(super) struct Records<'a> {
    file: CryptFile<&'a File>,
    offset: u64,
    /// The written part of the sector at `offset`. The file may not be open for reading it back.
    tail: Vec<u8>,
}

impl<'a> Records<'a> {
    pub(super) fn new(file: &'a File, key: &Key, offset: u64) -> Self {
        Self {
            file: CryptFile::new(file, Some(key.clone())),
            offset,
            tail: Vec::new(),
        }
    }
}

impl Read for Records<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(bytes, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

impl Write for Records<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut sectors = [&self.tail[..], bytes].concat();
        let (len, whole) = (sectors.len(), sectors.len() / SECTOR * SECTOR);
        sectors.resize(len.next_multiple_of(SECTOR), 0);
        self.file.write_all_at(&sectors, self.offset)?;
        self.offset += whole as u64;
        self.tail = sectors[whole..len].to_vec();
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::save::format::{Cover, Kind, Reader, Writer, is_void};
    use crate::save::origin::SavedFile;

    #[test]
    fn records_can_be_read_only_with_their_key() {
        let (file, key) = (tempfile::tempfile().unwrap(), Key::generate().unwrap());
        let record = vec![7_u8; 300_001];
        let mut writer = Writer::new(Records::new(&file, &key, Cover::ROOM)).unwrap();
        writer.record(Kind::Document, &[&record]).unwrap();
        writer.end().unwrap();
        Cover::put_encrypted(&file, Cover::ROOM).unwrap();

        let other = Key::generate().unwrap();
        for (key, cause) in [(None, "no key"), (Some(&other), "key is wrong")] {
            let opened = SavedFile::open(file.try_clone().unwrap(), key, None);
            let error = opened.map(drop).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
        assert!(!is_void(&file).unwrap());
        let mut reader = Reader::new(Records::new(&file, &key, Cover::ROOM)).unwrap();
        assert!(reader.next_record().unwrap() == (Kind::Document, &record[..]));
        assert_eq!(reader.next_record().unwrap().0, Kind::End);
    }
}
