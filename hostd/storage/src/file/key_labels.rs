//! The file `<id>.key` beside an encrypted volume: one line with its wrapped key.
//!
//! It is written before the volume's first file gets its name, and removed after that file.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::PathBuf;

use api::ids::VolumeId;
use hostd_state::records::encryption::KeyLabel;

use super::unfinished::{new_file, unfinished};
use super::{FileVolumes, sync_folder};
use crate::driver::{DriverError, Result};
use crate::error::at;

const FILE_BYTES_MAX: u64 = 1024;

impl FileVolumes {
    pub(super) fn key_path(&self, stored: VolumeId) -> PathBuf {
        self.volumes.join(format!("{stored}.key"))
    }

    pub(crate) fn read_key_label(&self, stored: VolumeId) -> Result<Option<KeyLabel>> {
        let (path, mut bytes) = (self.key_path(stored), Vec::new());
        match File::open(&path).and_then(|it| it.take(FILE_BYTES_MAX).read_to_end(&mut bytes)) {
            Ok(_) => Ok(Some(String::from_utf8_lossy(&bytes).parse::<KeyLabel>()?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) if error.kind() == io::ErrorKind::StaleNetworkFileHandle => {
                let cause = "the volume's key label was replaced while it was being read";
                Err(DriverError::Unreachable(cause.to_owned()))
            }
            Err(error) => Err(at("read", &path)(error).into()),
        }
    }

    /// Replaces the label atomically and durably. The volume need not exist yet.
    pub(crate) fn write_key_label(&self, stored: VolumeId, label: &KeyLabel) -> Result<()> {
        let temporary = unfinished(&self.volumes, &stored.to_string());
        let mut file = new_file(&temporary)?;
        file.write_all(format!("{label}\n").as_bytes())
            .and_then(|()| file.sync_all())
            .and_then(|()| fs::rename(&temporary, self.key_path(stored)))
            .inspect_err(|_| drop(fs::remove_file(&temporary)))?;
        Ok(sync_folder(&self.volumes)?)
    }

    /// Writes the label of a volume that is about to be created. An existing volume keeps its own.
    pub(crate) fn label_new_volume(&self, stored: VolumeId, label: &KeyLabel) -> Result<()> {
        match self.raw_path(stored).try_exists()? || self.clone_path(stored).try_exists()? {
            true => Ok(()),
            false => self.write_key_label(stored, label),
        }
    }
}
