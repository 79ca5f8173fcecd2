//! Takes the UEFI variables and TPM state from a running VM, and gives them back.

use std::os::fd::{AsFd, OwnedFd};
use std::{fs, io};

use api::FaultCode;
use api::ids::VmId;
use hostd_state::Fault;
use hostd_storage::{FirmwareFiles, TpmState};
use hostd_sys::tasks::spawn_blocking;
use vmm::control::Operation;

use super::disks::{STEP_WITHIN, move_fault};
use super::dispatch::VmHandle;
use crate::adopt::living;
use crate::launch::{LaunchError, VmFolder};
use crate::tpm::{self, Keeper};

impl VmHandle {
    pub(super) async fn close_firmware(&self) -> Result<(), Fault> {
        fs::write(self.folder.firmware_closed(), "").map_err(move_fault)?;
        let answer = self.call(Operation::CloseFirmware, &[], STEP_WITHIN).await;
        let answer = answer.map(drop).map_err(move_fault);
        match &answer {
            Ok(()) => end_tpm(self.vm, &self.folder).await,
            Err(fault) if fault.code == FaultCode::VmSilent => {}
            Err(_) => fs::remove_file(self.folder.firmware_closed()).map_err(move_fault)?,
        }
        answer
    }

    pub(super) async fn open_firmware(
        &self,
        variables: Option<FirmwareFiles>,
        tpm: Option<TpmState>,
    ) -> Result<(), Fault> {
        let key = variables.as_ref().and_then(|it| it.key.clone());
        let mut fds = Vec::from_iter(variables.map(|it| OwnedFd::from(it.variables)));
        if let Some(state) = tpm {
            let handle = self.clone();
            let started = spawn_blocking(move || handle.start_tpm(&state)).await;
            let started = started.unwrap_or_else(|error| Err(io::Error::other(error)));
            fds.extend(started.map_err(LaunchError::Tpm)?);
        }
        let (files, fds) = (fds.len() as u8, Vec::from_iter(fds.iter().map(AsFd::as_fd)));
        let answer = self.call(Operation::OpenFirmware { files, key }, &fds, STEP_WITHIN);
        answer.await.map_err(move_fault)?;
        fs::remove_file(self.folder.firmware_closed()).map_err(move_fault)
    }

    /// Starts and records a TPM process, which exits when the returned sockets are closed.
    fn start_tpm(&self, state: &TpmState) -> io::Result<[OwnedFd; 2]> {
        let (shared, folder, vm) = (&self.shared, &self.folder, self.vm);
        let cgroup = shared.cgroups.as_ref().map(|it| it.open(vm)).transpose();
        let (cgroup, uid) = (cgroup.map_err(io::Error::other)?, folder.process()?.uid);
        let tpm = tpm::start_in(&shared.config, folder, cgroup.as_ref(), state, uid, false)?;
        if let Some(entry) = shared.vms().get_mut(&vm) {
            entry.process.tpm = Some(tpm.record);
            folder.set_process(&entry.process)?;
        }
        Ok([tpm.control, tpm.data])
    }
}

/// Waits for the VM's latest TPM process, which is disconnected, and kills it if it does not exit.
pub(super) async fn end_tpm(vm: VmId, folder: &VmFolder) {
    let pidfd = folder.process().ok().and_then(|it| living(it.tpm?).ok()?);
    Keeper::new(vm, pidfd, folder.tpm_log()).end().await;
}
