//! Reads a VM's UEFI variables and TPM state as plaintext, and writes them for a restore or clone.

use std::path::Path;
use std::{fs, io};

use api::ids::VmId;
use hostd_state::Fault;

use crate::error::{StorageError, at};
use crate::file::{FileVolumes, open_locked};
use crate::point_in_time::FirmwareState;
use crate::pools::HostVolumes;
use crate::vm_state::Need;
use crate::vm_state::encrypted::Format;
use crate::vm_state::firmware::{read_still, write_or_remove};
use crate::vm_state::tpm::permanent;
use crate::vm_state::vm_key::VmHome;

/// Far more than either file needs. The VM's processes write them, and could make them any size.
const FILE_BYTES_MAX: u64 = 16 << 20;

impl HostVolumes {
    /// Reads the variable store for `secure_boot`, unless that is `None`, and with `tpm` the TPM's
    /// state. The VM may be running.
    pub async fn read_firmware(
        &self,
        vm: VmId,
        secure_boot: Option<bool>,
        tpm: bool,
    ) -> Result<FirmwareState, Fault> {
        if secure_boot.is_none() && !tpm {
            return Ok(FirmwareState::default());
        }
        let read = self.with_vm_key(vm, move |home| home.read_firmware(secure_boot, tpm))?;
        let store = self.home(vm, Need::Existing).await?;
        store.work(move |files| Ok(read(files))).await?
    }
}

impl VmHome {
    pub(super) fn read_firmware(
        &self,
        secure_boot: Option<bool>,
        tpm: bool,
    ) -> Result<FirmwareState, Fault> {
        let (key, mut state) = (self.key()?, FirmwareState::default());
        if let Some(secure_boot) = secure_boot {
            let path = self.files.firmware.path(self.vm, secure_boot);
            state.uefi_variables = Format::Variables.read(&path, key.as_ref())?;
        }
        if tpm {
            // The file is briefly absent while a starting VM fences it.
            let attempt = || Format::Tpm.read(&self.tpm_path(), key.as_ref());
            state.tpm_state = attempt()?.map_or_else(attempt, |it| Ok(Some(it)))?;
        }
        Ok(state)
    }

    pub(crate) fn write_firmware(
        &self,
        secure_boot: bool,
        state: FirmwareState,
    ) -> Result<(), Fault> {
        let key = match state == FirmwareState::default() {
            true => None,
            false => self.key_for_writing()?,
        };
        let path = self.files.firmware.path(self.vm, secure_boot);
        let stored = FirmwareState {
            uefi_variables: Format::Variables.encode(&path, state.uefi_variables, key.as_ref())?,
            tpm_state: Format::Tpm.encode(&self.tpm_path(), state.tpm_state, key.as_ref())?,
        };
        Ok(self.files.store_firmware(self.vm, secure_boot, &stored)?)
    }

    /// The variable stores that exist, each with whether it is for Secure Boot.
    pub(super) fn variables(&self, snapshot: Option<u32>) -> Result<Vec<(bool, Vec<u8>)>, Fault> {
        let (key, mut stores) = (self.key()?, Vec::new());
        for secure_boot in [false, true] {
            let path = self.files.firmware.path_at(self.vm, snapshot, secure_boot);
            let store = Format::Variables.read(&path, key.as_ref())?;
            stores.extend(store.map(|bytes| (secure_boot, bytes)));
        }
        Ok(stores)
    }

    /// Stores another VM's [`Self::variables`]. Existing stores stay.
    pub(super) fn inherit_variables(&self, stores: Vec<(bool, Vec<u8>)>) -> Result<(), Fault> {
        for (secure_boot, bytes) in stores {
            let path = self.files.firmware.path(self.vm, secure_boot);
            if !path.exists() {
                let key = self.key_for_writing()?;
                let stored = Format::Variables.encode(&path, Some(bytes), key.as_ref())?;
                write_or_remove(&path, stored.as_deref())?;
            }
        }
        Ok(())
    }
}

pub(super) fn read(path: &Path) -> Result<Option<Vec<u8>>, StorageError> {
    let bytes = fs::symlink_metadata(path).and_then(|metadata| {
        match metadata.is_file() && metadata.len() <= FILE_BYTES_MAX {
            true => read_still(path),
            false => Err(io::Error::other("not a regular file of at most 16 MiB")),
        }
    });
    match bytes {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        bytes => bytes.map(Some).map_err(at("read", path)),
    }
}

impl FileVolumes {
    /// Fails while a process uses either file.
    pub(crate) fn store_firmware(
        &self,
        vm: VmId,
        secure_boot: bool,
        state: &FirmwareState,
    ) -> Result<(), StorageError> {
        let variables = self.firmware.path(vm, secure_boot);
        let tpm = permanent(self.firmware.folder(), vm);
        let lock = variables.exists().then(|| open_locked(&variables, false));
        // NFS cannot replace a file that is open.
        drop(lock.transpose()?);
        if state.tpm_state.is_some() || tpm.exists() {
            let _lock = self.tpms.open(vm)?;
            write_or_remove(&tpm, state.tpm_state.as_deref())?;
        }
        write_or_remove(&variables, state.uefi_variables.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn restored_state_replaces_both_files_unless_a_process_uses_them() {
        let data = tempfile::tempdir().unwrap();
        let (files, vm) = (FileVolumes::open_pool(data.path()).unwrap(), VmId::mint());
        let variables = files.firmware.path(vm, true);
        let stored = || FirmwareState {
            uefi_variables: read(&variables).unwrap(),
            tpm_state: read(&permanent(files.firmware.folder(), vm)).unwrap(),
        };
        let state = FirmwareState {
            uefi_variables: Some(b"variables".to_vec()),
            tpm_state: Some(b"sealed".to_vec()),
        };
        files.store_firmware(vm, true, &state).unwrap();
        assert!(stored() == state);

        let empty = FirmwareState::default();
        let in_use = open_locked(&variables, false).unwrap();
        assert!(files.store_firmware(vm, true, &empty).is_err());
        assert!(stored() == state);
        in_use.unlock().unwrap();
        files.store_firmware(vm, true, &empty).unwrap();
        assert!(stored() == empty);
    }
}
