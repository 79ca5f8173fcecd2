//! The file `<id>.moved` beside the source of a move. It is removed after the volume's files.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::PathBuf;

use api::ids::VolumeId;
use hostd_state::records::volumes::moves::MoveMark;

use super::{FileVolumes, remove_durably, sync_folder};
use crate::driver::Result;
use crate::error::StorageError;

const FILE_BYTES_MAX: u64 = 1024;

impl FileVolumes {
    fn move_mark_path(&self, stored: VolumeId) -> PathBuf {
        self.volumes.join(format!("{stored}.moved"))
    }

    pub(crate) fn read_move_mark(&self, stored: VolumeId) -> Result<Option<MoveMark>> {
        let mut bytes = Vec::new();
        match File::open(self.move_mark_path(stored)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?,
        };
        Ok(Some(MoveMark::read(&String::from_utf8_lossy(&bytes))))
    }

    /// Uses no temporary file: a full server may still create an empty file, which is a mark too.
    pub(crate) fn write_move_mark(&self, stored: VolumeId, mark: &MoveMark) -> Result<()> {
        self.remove_move_mark(stored)?;
        let mut file = File::create_new(self.move_mark_path(stored))?;
        sync_folder(&self.volumes)?;
        file.write_all(format!("{mark}\n").as_bytes())?;
        Ok(file.sync_all()?)
    }

    pub(crate) fn remove_move_mark(
        &self,
        stored: VolumeId,
    ) -> std::result::Result<(), StorageError> {
        remove_durably(&self.move_mark_path(stored), &self.volumes)
    }
}
