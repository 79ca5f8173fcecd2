//! The UEFI variable store in a migration: the flash array and the file behind it.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use vm_memory::{Bytes, GuestAddress};

use super::MigrationError;
use super::error::host;
use crate::crypt::CryptFile;
use crate::devices::flash::VariableFile;
use crate::disk::{Access, locks};
use crate::loader::boot_order::RECORD_BYTES;
use crate::machine::RamRange;
use crate::memory::GuestMemory;
use crate::metrics::Counter;

pub(crate) struct Variables {
    /// Holds the array, followed by the boot order record.
    pub file: VariableFile,
    pub memory: Arc<GuestMemory>,
    pub array: RamRange,
    /// Increases after each write to the file.
    pub writes: Counter,
}

impl Variables {
    pub fn lock(&self) -> Result<(), MigrationError> {
        self.file
            .with(|it| locks::lock(it.file().as_fd(), Access::ReadWrite))
            .map_err(host("lock the UEFI variables"))
    }

    pub fn unlock(&self) -> Result<(), MigrationError> {
        self.file
            .with(|it| locks::unlock(it.file().as_fd()))
            .map_err(host("unlock the UEFI variables"))
    }

    pub fn read(&self) -> Result<Vec<u8>, MigrationError> {
        let contents = self.file.with(|file| self.contents_of(file));
        contents.map_err(host("read the UEFI variables"))
    }

    pub fn contents_of(&self, file: &CryptFile) -> io::Result<Vec<u8>> {
        let length = file.file().metadata()?.len();
        let mut contents = vec![0; length.min(self.array.size + RECORD_BYTES as u64) as usize];
        file.read_exact_at(&mut contents, 0)?;
        Ok(contents)
    }

    /// Loads the source's contents into the flash array, and into the file unless that is shared.
    pub fn write(&self, contents: &[u8], is_shared: bool) -> Result<(), MigrationError> {
        let split = contents.split_at_checked(self.array.size as usize);
        let Some((array, _)) = split.filter(|(_, record)| record.len() <= RECORD_BYTES) else {
            let difference = "the UEFI variable stores differ in size".to_owned();
            return Err(MigrationError::Mismatch(difference));
        };
        let write = |file: &mut CryptFile| {
            let start = GuestAddress(self.array.start);
            self.memory
                .write_slice(array, start)
                .map_err(io::Error::other)?;
            if is_shared {
                return Ok(());
            }
            file.write_all_at(contents, 0)?;
            file.file().set_len(contents.len() as u64)?;
            file.file().sync_data()
        };
        self.file
            .with(write)
            .map_err(host("write the UEFI variables"))
    }
}
