//! The firmware state of a simulated VM, as its process has received it.

use std::fs::File;
use std::path::PathBuf;

use api::ids::VmId;
use hostd_vms::OpenedBoot;

use super::FakeLauncher;
use crate::lock;

impl FakeLauncher {
    /// The variable store of a UEFI VM. The file shares the process's lock until it is dropped.
    pub fn uefi_variables(&self, vm: VmId) -> Option<File> {
        match &lock(&self.shared.table).vms.get(&vm)?.opened.as_ref()?.boot {
            OpenedBoot::Firmware(files) => {
                Some(files.variables.try_clone().expect("a descriptor is free"))
            }
            OpenedBoot::Kernel { .. } | OpenedBoot::Bios => None,
        }
    }

    /// The file in which swtpm would keep the permanent state of a VM's TPM.
    pub fn tpm_state(&self, vm: VmId) -> Option<PathBuf> {
        let table = lock(&self.shared.table);
        let tpm = table.vms.get(&vm)?.opened.as_ref()?.tpm.as_ref()?;
        Some(tpm.folder.join("tpm2-00.permall"))
    }
}
