//! Blocking access to the plaintext of an encrypted file.

use std::borrow::Borrow;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::{Key, SECTOR};

/// The most bytes of one write, which bounds its buffer.
const WRITE_MAX: usize = 1 << 20;

/// A file, opened without `O_DIRECT`, that is encrypted if it has a key.
///
/// Any offset and length is allowed. Writing part of a sector reads the sector first, so such
/// writes must not run concurrently. An encrypted file grows in whole sectors.
#[derive(Debug)]
pub struct CryptFile<F = File> {
    file: F,
    key: Option<Key>,
}

impl<F: Borrow<File>> CryptFile<F> {
    /// Without a key, reads and writes pass through.
    pub fn new(file: F, key: Option<Key>) -> Self {
        Self { file, key }
    }

    /// The underlying file, for its length, locks and syncs.
    pub fn file(&self) -> &File {
        self.file.borrow()
    }

    /// Reads whole sectors. Returns fewer bytes only at the end of the file.
    fn read_sectors(&self, key: &Key, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let mut done = 0;
        while done < bytes.len() {
            match self
                .file()
                .read_at(&mut bytes[done..], offset + done as u64)?
            {
                0 => break,
                count => done += count,
            }
        }
        key.decrypt(offset, &mut bytes[..done])?;
        Ok(done)
    }
}

impl<F: Borrow<File>> FileExt for CryptFile<F> {
    fn read_at(&self, bytes: &mut [u8], offset: u64) -> io::Result<usize> {
        let Some(key) = &self.key else {
            return self.file().read_at(bytes, offset);
        };
        let (skip, whole) = (offset as usize % SECTOR, bytes.len() / SECTOR * SECTOR);
        if skip == 0 && whole > 0 {
            return self.read_sectors(key, &mut bytes[..whole], offset);
        }
        let mut sector = [0; SECTOR];
        let read = self.read_sectors(key, &mut sector, offset - skip as u64)?;
        let len = read.saturating_sub(skip).min(bytes.len());
        bytes[..len].copy_from_slice(&sector[skip..][..len]);
        Ok(len)
    }

    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        let Some(key) = self.key.as_ref().filter(|_| !bytes.is_empty()) else {
            return self.file().write_at(bytes, offset);
        };
        let (skip, whole) = (offset as usize % SECTOR, bytes.len() / SECTOR * SECTOR);
        let start = offset - skip as u64;
        let len = match skip == 0 && whole > 0 {
            true => whole.min(WRITE_MAX),
            false => bytes.len().min(SECTOR - skip),
        };
        let mut sectors = vec![0; len.max(SECTOR)];
        if len < SECTOR {
            self.read_sectors(key, &mut sectors, start)?;
        }
        sectors[skip..][..len].copy_from_slice(&bytes[..len]);
        key.encrypt(start, &mut sectors)?;
        self.file().write_all_at(&sectors, start)?;
        Ok(len)
    }
}
