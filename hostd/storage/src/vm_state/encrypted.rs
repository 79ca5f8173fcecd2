//! Reads, writes and opens UEFI variables and TPM state that may be encrypted.
//!
//! A VM can get its key while it runs, and its processes then keep their plain files. So each
//! file's content says whether it is encrypted, and plain files are converted before a start.

use std::path::{Path, PathBuf};

use hostd_state::Fault;
use vmm::crypt::{Key, SECTOR};

use super::firmware::write_or_remove;
use super::firmware_state::read;
use super::tpm::permanent;
use super::tpm_format;
use super::vm_key::{VmHome, unreadable};
use crate::file::{Opener, open_locked};
use crate::{FirmwareFiles, TpmState};

/// What a killed swtpm can leave beside its state.
const TPM_LEFTOVERS: [&str; 3] = [
    "TMP2-00.permall",
    "TMP2-00.volatilestate",
    "tpm2-00.volatilestate",
];

/// The format of a file.
#[derive(Debug, Clone, Copy)]
pub(super) enum Format {
    Variables,
    Tpm,
}

/// A store has the signature of a firmware volume, unless a power loss has left that sector erased.
fn is_variable_store(bytes: &[u8]) -> bool {
    let is_erased = |sector: &[u8]| sector == [0xff_u8; SECTOR];
    bytes.get(40..44) == Some(&b"_FVH"[..]) || bytes.chunks(SECTOR).any(is_erased)
}

impl Format {
    /// The plaintext of a file, if the file exists.
    pub(super) fn read(self, path: &Path, key: Option<&Key>) -> Result<Option<Vec<u8>>, Fault> {
        match (read(path)?, key) {
            (Some(bytes), Some(key)) if !self.is_plain(&bytes) => {
                self.decrypt(path, bytes, key).map(Some)
            }
            (bytes, _) => Ok(bytes),
        }
    }

    /// What to store in the file at `path`.
    pub(super) fn encode(
        self,
        path: &Path,
        plaintext: Option<Vec<u8>>,
        key: Option<&Key>,
    ) -> Result<Option<Vec<u8>>, Fault> {
        let encrypted = match (self, plaintext, key) {
            (Self::Tpm, Some(bytes), Some(key)) => tpm_format::encrypt(&bytes, key),
            (Self::Variables, Some(mut bytes), Some(key)) => {
                bytes.resize(bytes.len().next_multiple_of(SECTOR), 0);
                key.encrypt(0, &mut bytes).is_ok().then_some(bytes)
            }
            (_, bytes, _) => return Ok(bytes),
        };
        encrypted.map(Some).ok_or_else(|| unreadable(path))
    }

    fn is_plain(self, bytes: &[u8]) -> bool {
        match self {
            Self::Variables => is_variable_store(bytes),
            Self::Tpm => !tpm_format::is_encrypted(bytes),
        }
    }

    fn decrypt(self, path: &Path, mut bytes: Vec<u8>, key: &Key) -> Result<Vec<u8>, Fault> {
        let plaintext = match self {
            Self::Tpm => tpm_format::decrypt(&bytes, key),
            Self::Variables => {
                (key.decrypt(0, &mut bytes).is_ok() && is_variable_store(&bytes)).then_some(bytes)
            }
        };
        plaintext.ok_or_else(|| unreadable(path))
    }

    /// Whether the file exists and is plain. Fails if it is encrypted with another key.
    fn is_plain_file(self, path: &Path, key: &Key) -> Result<bool, Fault> {
        // On NFS, a read fails if swtpm on a migration's source replaces the file meanwhile.
        match read(path).or_else(|_| read(path))? {
            Some(bytes) if self.is_plain(&bytes) => Ok(true),
            Some(bytes) => self.decrypt(path, bytes, key).map(|_| false),
            None => Ok(false),
        }
    }

    /// The key that a process needs for the file as it is.
    fn key_of_file(self, path: &Path, key: Option<Key>) -> Result<Option<Key>, Fault> {
        Ok(match key {
            Some(key) if !self.is_plain_file(path, &key)? => Some(key),
            _ => None,
        })
    }

    /// Atomically encrypts each plain file. Callers list the file in use last, so that the next
    /// start repeats an interrupted conversion.
    fn convert(self, paths: impl Iterator<Item = PathBuf>, key: &Key) -> Result<(), Fault> {
        for path in paths {
            let plaintext = read(&path)?.filter(|bytes| self.is_plain(bytes));
            if let Some(bytes) = self.encode(&path, plaintext, Some(key))? {
                write_or_remove(&path, Some(&bytes))?;
            }
        }
        Ok(())
    }
}

impl VmHome {
    /// Opens and locks the variables of a stopped VM, after encrypting them if necessary.
    pub(crate) fn open_firmware(&self, secure_boot: bool) -> Result<FirmwareFiles, Fault> {
        let (firmware, vm) = (&self.files.firmware, self.vm);
        let path = firmware.path(vm, secure_boot);
        let Some(key) = self.verified_key(Format::Variables, &path)? else {
            return Ok(firmware.open(vm, secure_boot)?);
        };
        // NFS cannot replace an open file atomically, so this lock stands in for the file's own.
        let _lock = open_locked(&self.label_path(), false)?;
        let mut opened = firmware.open(vm, secure_boot)?;
        if Format::Variables.is_plain_file(&path, &key)? {
            drop(opened);
            let kept = self
                .snapshot_files()
                .flat_map(|[vars, secure, _]| [vars, secure]);
            let own = [firmware.path(vm, !secure_boot), path];
            Format::Variables.convert(kept.chain(own), &key)?;
            opened = firmware.open(vm, secure_boot)?;
        }
        opened.key = Some(key);
        Ok(opened)
    }

    /// Opens and locks the TPM state of a stopped VM, after encrypting it if necessary.
    pub(crate) fn open_tpm(&self) -> Result<TpmState, Fault> {
        let key = self.verified_key(Format::Tpm, &self.tpm_path())?;
        let (state, path) = (self.files.tpms.open(self.vm)?, self.tpm_path());
        if let Some(key) = &key
            && Format::Tpm.is_plain_file(&path, key)?
        {
            for name in TPM_LEFTOVERS {
                write_or_remove(&state.folder.join(name), None)?;
            }
            let kept = self.snapshot_files().map(|[_, _, tpm]| tpm);
            Format::Tpm.convert(kept.chain([path]), key)?;
        }
        Ok(TpmState { key, ..state })
    }

    /// Opens the variables of an incoming VM in the form that its source uses.
    pub(crate) fn incoming_firmware(
        &self,
        secure_boot: bool,
        open: Opener,
    ) -> Result<FirmwareFiles, Fault> {
        let firmware = &self.files.firmware;
        let opened = firmware.open_with(self.vm, secure_boot, open)?;
        let path = firmware.path(self.vm, secure_boot);
        let key = Format::Variables.key_of_file(&path, self.key()?)?;
        Ok(FirmwareFiles { key, ..opened })
    }

    /// Opens the TPM state of an incoming VM in the form that its source uses.
    pub(crate) fn incoming_tpm(&self, open: Opener) -> Result<TpmState, Fault> {
        let state = self.files.tpms.open_with(self.vm, open)?;
        let key = Format::Tpm.key_of_file(&self.tpm_path(), self.key_for_writing()?)?;
        Ok(TpmState { key, ..state })
    }

    /// Like [`Self::key_for_writing`], but stores no label of a key that does not fit the file.
    fn verified_key(&self, format: Format, path: &Path) -> Result<Option<Key>, Fault> {
        if self.label.is_some() && !self.label_path().exists() {
            format.key_of_file(path, self.key()?)?;
        }
        self.key_for_writing()
    }

    pub(super) fn tpm_path(&self) -> PathBuf {
        permanent(self.files.firmware.folder(), self.vm)
    }

    /// Each snapshot's variables without and with Secure Boot, and its TPM state.
    fn snapshot_files(&self) -> impl Iterator<Item = [PathBuf; 3]> {
        let numbers = self.snapshots.iter();
        numbers.map(|number| self.files.firmware.kept(self.vm, *number).map(|it| it.1))
    }
}
