//! Takes the UEFI variables and TPM state from a running VM, and gives them back.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::{fs, io};

use api::ids::VmId;
use hostd_state::Fault;
use hostd_storage::{FirmwareFiles, TpmState};
use hostd_sys::tasks::spawn_blocking;
use vmm::control::Operation;

use super::Shared;
use crate::adopt::living;
use crate::control::{ControlError, ask_with};
use crate::disk_move::{ANSWER_WITHIN, move_fault};
use crate::launch::{LaunchError, VmFolder};
use crate::tpm::{self, Keeper};

fn failed(error: impl Into<ControlError>) -> Fault {
    move_fault(error.into())
}

pub(super) async fn close(vm: VmId, folder: &VmFolder) -> Result<(), Fault> {
    fs::write(folder.firmware_closed(), "").map_err(failed)?;
    let control = folder.control();
    let answer = ask_with(&control, Operation::CloseFirmware, &[], ANSWER_WITHIN).await;
    let answer = answer.map(drop).map_err(failed);
    match &answer {
        Ok(()) => end_tpm(vm, folder).await,
        Err(fault) if fault.code == "vm_silent" => {}
        Err(_) => fs::remove_file(folder.firmware_closed()).map_err(failed)?,
    }
    answer
}

/// Waits for the VM's latest TPM process, which is disconnected, and kills it if it does not exit.
pub(super) async fn end_tpm(vm: VmId, folder: &VmFolder) {
    let pidfd = folder.process().ok().and_then(|it| living(it.tpm?).ok()?);
    Keeper::new(vm, pidfd, folder.tpm_log()).end().await;
}

pub(super) async fn open(
    shared: Arc<Shared>,
    vm: VmId,
    variables: Option<FirmwareFiles>,
    tpm: Option<TpmState>,
) -> Result<(), Fault> {
    let folder = VmFolder::of(&shared.config.run, vm);
    let key = variables.as_ref().and_then(|it| it.key.clone());
    let mut fds = Vec::from_iter(variables.map(|it| OwnedFd::from(it.variables)));
    if let Some(state) = tpm {
        let started = spawn_blocking(move || start_tpm(&shared, vm, &state)).await;
        let started = started.unwrap_or_else(|error| Err(io::Error::other(error)));
        fds.extend(started.map_err(LaunchError::Tpm)?);
    }
    let (files, fds) = (fds.len() as u8, Vec::from_iter(fds.iter().map(AsFd::as_fd)));
    let operation = Operation::OpenFirmware { files, key };
    let answer = ask_with(&folder.control(), operation, &fds, ANSWER_WITHIN).await;
    answer.map_err(failed)?;
    fs::remove_file(folder.firmware_closed()).map_err(failed)
}

/// Starts and records a TPM process, which exits when the returned sockets are closed.
fn start_tpm(shared: &Shared, vm: VmId, state: &TpmState) -> io::Result<[OwnedFd; 2]> {
    let (config, folder) = (&shared.config, VmFolder::of(&shared.config.run, vm));
    let cgroup = shared.cgroups.as_ref().map(|it| it.open(vm)).transpose();
    let (cgroup, uid) = (cgroup.map_err(io::Error::other)?, folder.process()?.uid);
    let tpm = tpm::start_in(config, &folder, cgroup.as_ref(), state, uid, false)?;
    if let Some(process) = shared.vms().get_mut(&vm).and_then(|it| it.process.as_mut()) {
        process.tpm = Some(tpm.record);
        folder.set_process(process)?;
    }
    Ok([tpm.control, tpm.data])
}
