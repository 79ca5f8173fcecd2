//! UEFI firmware for VMs: the code, which the image carries and all share, and each VM's variables.
//!
//! Variables appear under the VM's name only when they are whole and on disk, like volumes.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use api::ids::VmId;

use crate::FirmwareFiles;
use crate::error::{StorageError, at};
use crate::file::Opener;
use crate::file::unfinished::{new_file, publish, unfinished};
use crate::file::{open_locked, remove_durably, sync_folder};

/// Where Debian's `ovmf` has the code, and so our image.
const CODE: &str = "/usr/share/OVMF/OVMF_CODE_4M.fd";
/// The variables a new VM begins with.
const TEMPLATE: &str = "/usr/share/OVMF/OVMF_VARS_4M.fd";
/// Those with Microsoft's keys, and Secure Boot switched on.
pub const SECURE_TEMPLATE: &str = "/usr/share/OVMF/OVMF_VARS_4M.ms.fd";

/// How often variables are read that change meanwhile. Guests write them now and then.
const STILL_TRIES: u32 = 20;

/// Where the files are.
#[derive(Debug, Clone)]
pub struct Firmware {
    code: PathBuf,
    template: PathBuf,
    secure_template: PathBuf,
    folder: PathBuf,
}

impl Firmware {
    /// The image's, with variables below `data`.
    pub fn in_image(data: &Path) -> Self {
        Self {
            code: CODE.into(),
            template: TEMPLATE.into(),
            secure_template: SECURE_TEMPLATE.into(),
            folder: data.join("firmware"),
        }
    }

    /// The folder of the variables.
    pub fn folder(&self) -> &PathBuf {
        &self.folder
    }

    pub(crate) fn path(&self, vm: VmId, secure_boot: bool) -> PathBuf {
        let kind = if secure_boot { "secure" } else { "vars" };
        self.folder.join(format!("{vm}.{kind}"))
    }

    pub(crate) fn label_path(&self, vm: VmId) -> PathBuf {
        self.folder.join(format!("{vm}.key"))
    }

    /// The current variables, or those of a snapshot.
    pub(super) fn path_at(&self, vm: VmId, snapshot: Option<u32>, secure_boot: bool) -> PathBuf {
        match snapshot {
            Some(number) => self.kept(vm, number)[usize::from(secure_boot)].1.clone(),
            None => self.path(vm, secure_boot),
        }
    }

    /// Opens it for a VM; the first time makes its variables.
    ///
    /// # Errors
    /// There is no firmware, another process has the variables, or what the file system said.
    pub fn open(&self, vm: VmId, secure_boot: bool) -> Result<FirmwareFiles, StorageError> {
        self.open_with(vm, secure_boot, open_locked)
    }

    pub(crate) fn open_with(
        &self,
        vm: VmId,
        secure_boot: bool,
        open: Opener,
    ) -> Result<FirmwareFiles, StorageError> {
        let present = |path: &Path| {
            File::open(path).map_err(|error| match error.kind() {
                io::ErrorKind::NotFound => StorageError::NoFirmware {
                    path: path.to_owned(),
                },
                _ => at("open", path)(error),
            })
        };
        let code = present(&self.code)?;
        let path = self.path(vm, secure_boot);
        if !path.exists() {
            let mut template = present(match secure_boot {
                true => &self.secure_template,
                false => &self.template,
            })?;
            self.fill(&mut template, &path)?;
        }
        Ok(FirmwareFiles {
            code,
            variables: open(&path, false)?,
            key: None,
        })
    }

    /// Makes variables of what is in `source`, durably.
    fn fill(&self, source: &mut File, path: &Path) -> Result<(), StorageError> {
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let unfinished = unfinished(&self.folder, &name);
        let mut file = new_file(&unfinished)?;
        io::copy(source, &mut file).map_err(at("fill", &unfinished))?;
        file.sync_all().map_err(at("sync", &unfinished))?;
        publish(file, &unfinished, path, &self.folder)
    }

    /// What a snapshot has beside disks: where it is, and where it is kept under a number.
    pub(crate) fn kept(&self, vm: VmId, number: u32) -> [(PathBuf, PathBuf); 3] {
        let kept = |kind| self.folder.join(format!("{vm}.{number}.{kind}"));
        [
            (self.path(vm, false), kept("vars")),
            (self.path(vm, true), kept("secure")),
            (
                crate::vm_state::tpm::permanent(&self.folder, vm),
                kept("permall"),
            ),
        ]
    }

    /// Keeps a VM's variables and what its TPM has under a number, durably. A guest that runs may write to them.
    ///
    /// # Errors
    /// What the file system said.
    pub fn keep(&self, vm: VmId, number: u32) -> Result<(), StorageError> {
        for (own, kept) in self.kept(vm, number) {
            // Asked again, what was kept the first time is of the right moment.
            if !kept.exists() {
                replace(&kept, &own)?;
            }
        }
        sync_folder(&self.folder)
    }

    /// Gives a VM what was kept, durably. Where it had nothing then, it begins anew.
    ///
    /// # Errors
    /// What the file system said.
    pub fn restore(&self, vm: VmId, number: u32) -> Result<(), StorageError> {
        for (own, kept) in self.kept(vm, number) {
            replace(&own, &kept)?;
        }
        Ok(())
    }

    /// Removes what was kept under a number, durably. Absent is fine.
    ///
    /// # Errors
    /// What the file system said.
    pub fn drop_kept(&self, vm: VmId, number: u32) -> Result<(), StorageError> {
        for (_, kept) in self.kept(vm, number) {
            remove_durably(&kept, &self.folder)?;
        }
        Ok(())
    }

    /// Removes a VM's variables and key label, durably. Absent is fine.
    ///
    /// # Errors
    /// What the file system said.
    pub fn remove(&self, vm: VmId) -> Result<(), StorageError> {
        for secure_boot in [false, true] {
            remove_durably(&self.path(vm, secure_boot), &self.folder)?;
        }
        remove_durably(&self.label_path(vm), &self.folder)?;
        super::presence_maps::remove_all(&self.folder, vm)
    }
}

/// Makes a file a copy of another one, durably, or absent if that is. At any moment it is as it was or as it is to be.
fn replace(path: &Path, by: &Path) -> Result<(), StorageError> {
    match read_still(by) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => write_or_remove(path, None),
        read => write_or_remove(path, Some(&read.map_err(at("read", by))?)),
    }
}

/// Durably and atomically gives a file this content, or removes it.
pub(crate) fn write_or_remove(path: &Path, bytes: Option<&[u8]>) -> Result<(), StorageError> {
    let folder = path.parent().unwrap_or(path);
    let Some(bytes) = bytes else {
        return remove_durably(path, folder);
    };
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let unfinished = unfinished(folder, &name);
    let mut file = new_file(&unfinished)?;
    if let Err(error) = file.write_all(bytes).and_then(|()| file.sync_all()) {
        drop(file);
        remove_durably(&unfinished, folder)?;
        return Err(at("fill", &unfinished)(error));
    }
    fs::rename(&unfinished, path).map_err(at("rename", &unfinished))?;
    sync_folder(folder)
}

/// Reads a small file as it was at one moment: until two readings are the same.
pub(crate) fn read_still(path: &Path) -> io::Result<Vec<u8>> {
    let read = || {
        let (mut file, mut bytes) = (crate::file::open_undelegated(path, true)?, Vec::new());
        io::Read::read_to_end(&mut file, &mut bytes).map(|_| bytes)
    };
    let mut before = read()?;
    for _ in 0..STILL_TRIES {
        let now = read()?;
        if now == before {
            return Ok(now);
        }
        before = now;
    }
    Err(io::Error::other(
        "the file kept changing while it was being read",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::FileExt;

    fn firmware(data: &Path) -> Firmware {
        let firmware = Firmware {
            code: data.join("code"),
            template: data.join("template"),
            secure_template: data.join("secure-template"),
            folder: data.join("firmware"),
        };
        fs::create_dir(&firmware.folder).unwrap();
        firmware
    }

    fn start(file: &File) -> [u8; 5] {
        let mut start = [0; 5];
        file.read_exact_at(&mut start, 0).unwrap();
        start
    }

    #[test]
    fn what_was_kept_comes_back_and_what_was_not_there_goes() {
        let data = tempfile::tempdir().unwrap();
        let firmware = firmware(data.path());
        let vm = VmId::mint();
        let variables = firmware.path(vm, false);
        let tpm = crate::vm_state::tpm::permanent(&firmware.folder, vm);
        fs::create_dir_all(tpm.parent().unwrap()).unwrap();
        firmware.keep(vm, 1).unwrap();
        fs::write(&variables, "two").unwrap();
        fs::write(&tpm, "seeds").unwrap();
        firmware.keep(vm, 2).unwrap();
        fs::write(&variables, "later").unwrap();
        fs::write(&tpm, "others").unwrap();
        // The same snapshot, asked for again.
        firmware.keep(vm, 2).unwrap();
        firmware.restore(vm, 2).unwrap();
        assert_eq!(fs::read(&variables).unwrap(), b"two");
        assert_eq!(fs::read(&tpm).unwrap(), b"seeds");
        firmware.restore(vm, 1).unwrap();
        assert!(!variables.exists() && !tpm.exists());
        for number in [1, 2] {
            firmware.drop_kept(vm, number).unwrap();
        }
        let left = fs::read_dir(&firmware.folder).unwrap();
        assert_eq!(left.count(), 1, "but for the TPM's folder nothing is left");
    }

    #[test]
    fn variables_are_made_once_kept_and_removed_with_the_vm() {
        let data = tempfile::tempdir().unwrap();
        let firmware = firmware(data.path());
        let vm = VmId::mint();
        let none = firmware.open(vm, false).unwrap_err();
        assert!(matches!(none, StorageError::NoFirmware { .. }), "{none}");
        fs::write(&firmware.code, "code").unwrap();
        fs::write(&firmware.template, "fresh").unwrap();

        let files = firmware.open(vm, false).unwrap();
        assert_eq!(&start(&files.variables), b"fresh");
        files.variables.write_all_at(b"order", 0).unwrap();
        let busy = firmware.open(vm, false).unwrap_err();
        assert!(matches!(busy, StorageError::Busy { .. }), "{busy}");
        drop(files);
        assert_eq!(
            &start(&firmware.open(vm, false).unwrap().variables),
            b"order"
        );
        let other = firmware.open(VmId::mint(), false).unwrap();
        assert_eq!(&start(&other.variables), b"fresh");

        // With Secure Boot it has others, beside these.
        fs::write(&firmware.secure_template, "keys!").unwrap();
        let files = firmware.open(vm, true).unwrap();
        assert_eq!(&start(&files.variables), b"keys!");
        files.variables.write_all_at(b"mine!", 0).unwrap();
        drop(files);
        assert_eq!(
            &start(&firmware.open(vm, false).unwrap().variables),
            b"order"
        );
        assert_eq!(
            &start(&firmware.open(vm, true).unwrap().variables),
            b"mine!"
        );

        firmware.remove(vm).unwrap();
        firmware.remove(vm).unwrap();
        assert_eq!(
            &start(&firmware.open(vm, true).unwrap().variables),
            b"keys!"
        );
        assert_eq!(
            &start(&firmware.open(vm, false).unwrap().variables),
            b"fresh"
        );
    }
}
