//! The definitions of VMs: the files `definitions/<volume>.json`.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;

use api::ids::VolumeId;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::unfinished::{new_file, remove_abandoned_with_prefix, unfinished};
use super::{remove_durably, sync_folder};
use crate::driver::Result;
use crate::driver::definitions::{Definitions, Reader, read_bounded};
use crate::error::at;

/// The folder of definitions in a pool's root. The first write creates it.
#[derive(Debug, Clone)]
pub struct DefinitionFiles(pub PathBuf);

impl DefinitionFiles {
    /// Removes a volume's definition, and any unfinished write of it.
    pub(super) fn remove(&self, stored: VolumeId) -> std::result::Result<(), super::StorageError> {
        let Some(folder) = self.folder().ok().filter(|it| it.is_dir()) else {
            return Ok(());
        };
        let name = format!("{stored}.json");
        remove_abandoned_with_prefix(&folder, &name)?;
        remove_durably(&folder.join(name), &folder)
    }

    fn folder(&self) -> Result<PathBuf> {
        let folder = self.0.join("definitions");
        match folder.is_symlink() {
            true => Err(at("open", &folder)(Errno::NOTDIR).into()),
            false => Ok(folder),
        }
    }
}

impl Definitions for DefinitionFiles {
    fn read_definitions(&self) -> Result<Reader<'_>> {
        let folder = self.folder()?;
        Ok(Box::new(move |stored: VolumeId| {
            // A link could lead to the host's own files, and a FIFO would block.
            let flags = OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
            match rustix::fs::open(folder.join(format!("{stored}.json")), flags, Mode::empty()) {
                Err(Errno::NOENT) => Ok(None),
                file => read_bounded(&mut File::from(file?)).map(Some),
            }
        }))
    }

    fn write_definition(&self, stored: VolumeId, json: Option<&[u8]>) -> Result<()> {
        let (folder, name) = (self.folder()?, format!("{stored}.json"));
        let Some(json) = json else {
            return Ok(self.remove(stored)?);
        };
        fs::create_dir_all(&folder)?;
        sync_folder(&self.0)?;
        remove_abandoned_with_prefix(&folder, &name)?;
        let temporary = unfinished(&folder, &name);
        let mut file = new_file(&temporary)?;
        file.write_all(json)?;
        file.sync_all()?;
        fs::rename(&temporary, folder.join(name))?;
        Ok(sync_folder(&folder)?)
    }
}
