//! Performs a [`VmRequest`] or a [`VmNotice`] on a simulated VM.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::time::Instant;

use api::FaultCode;
use api::ids::{VmId, VolumeId};
use api::vms::VmExit;
use hostd_state::Fault;
use hostd_vms::plan::{self, disk_id};
use hostd_vms::{NewOverlay, Phase, Saving, VmNotice, VmRequest, VmResponse, fault};
use vmm::crypt::{CryptFile, Key};
use vmm::disk::merging::MergeState;
use vmm::disk::moving::{MoveError, MoveStatus, MoveStep};

use super::{FakeLauncher, Process, RETRIED, SAVED_STATE};
use crate::lock;

impl FakeLauncher {
    pub(super) async fn handle_request(
        &self,
        vm: VmId,
        request: VmRequest<'_>,
    ) -> Result<VmResponse, Fault> {
        match request {
            VmRequest::ExtendLease(until_ms) => {
                let extend = |until: u64| until.max(until_ms);
                self.with(vm, |it| it.lease_until_ms = it.lease_until_ms.map(extend));
            }
            VmRequest::Devices => {
                return self.call(vm, |it| VmResponse::Devices(it.devices.clone()));
            }
            VmRequest::GrowDisk(volume, bytes) => self.grow_disk(vm, volume, bytes)?,
            VmRequest::Watermarks => return Ok(VmResponse::Watermarks(Default::default())),
            VmRequest::MoveDisk(volume, step, key, files) => {
                let status = self.move_disk(vm, volume, step, key, files)?;
                return Ok(VmResponse::Move(status));
            }
            VmRequest::MergeDisk(volume, step, target) => {
                let state = self.call(vm, |it| it.merge(volume, step, target))?;
                return Ok(VmResponse::Merge(match (state, self.injected_fault()) {
                    (MergeState::Ready, Err(fault)) => {
                        MergeState::Failed(MoveError::Other(fault.cause))
                    }
                    (state, _) => state,
                }));
            }
            VmRequest::CopyProgress => return self.read_copies(vm).map(VmResponse::Copies),
            VmRequest::AttachCopySource(volume, socket) => {
                self.attach_source(vm, volume, socket)?
            }
            VmRequest::ChangeMedium(drive, disc) => {
                self.injected_fault()?;
                let (drive, image) = (usize::from(drive), disc.map(|(image, _)| image));
                self.with(vm, |it| it.media.get_mut(drive).map(|it| *it = image));
            }
            VmRequest::Snapshot(overlays, how, native) => {
                lock(&self.shared.table).captures.push(how);
                native.await?;
                self.injected_fault()?;
                self.call(vm, |it| it.switch_to(overlays))?;
                return Ok(VmResponse::Quiesced(false));
            }
            VmRequest::Thaw => {}
            VmRequest::PointInTime(order) => {
                return self.take_point_in_time(vm, order).map(VmResponse::Quiesced);
            }
            VmRequest::CloseFirmware => self.close_files(vm).await?,
            VmRequest::OpenFirmware(variables, tpm) => self.open_files(vm, variables, tpm).await,
            VmRequest::Checkpoints => {
                let logs = self.with(vm, Process::close_logs);
                return Ok(VmResponse::Checkpoints(logs.flatten()));
            }
            VmRequest::EjectedMedia => {
                let ejected = self.with(vm, |it| it.ejected.clone());
                return Ok(VmResponse::EjectedMedia(ejected.unwrap_or_default()));
            }
        }
        Ok(VmResponse::Done)
    }

    pub(super) fn handle_notice(&self, vm: VmId, notice: VmNotice<'_>) {
        match notice {
            VmNotice::PowerButton => {
                let is_ignored = lock(&self.shared.table).deaf;
                self.update_living(vm, |process| match is_ignored {
                    true => process.button = Some(Instant::now()),
                    false => process.phase = Phase::Ended(VmExit::GuestPowerOff),
                });
            }
            VmNotice::Plug(task, order) => {
                let allowed = self.injected_fault();
                self.update(vm, |process| {
                    let result = allowed.map(|()| process.plug(*order));
                    process.plugs.insert(task, Some(result));
                });
            }
            VmNotice::AcknowledgePlug(task) => {
                self.with(vm, |it| it.plugs.remove(&task));
            }
            VmNotice::Save(file, key) => {
                if key.is_some() {
                    let written = CryptFile::new(&file, key).write_all_at(&SAVED_STATE, 0);
                    written.expect("the state file is writable");
                }
                let allowed = self.injected_fault();
                self.update(vm, |process| match allowed {
                    Ok(()) => process.phase = Phase::Ended(VmExit::Suspended),
                    Err(fault) => process.saving = Saving::Failed(fault),
                });
            }
            VmNotice::AcknowledgeSave => {
                self.with(vm, |it| it.saving = Saving::No);
            }
            VmNotice::LimitDisk(volume, limits) => {
                self.with(vm, |process| {
                    let id = disk_id(volume);
                    process.limits.retain(|(other, _)| *other != id);
                    process.limits.push((id, plan::limits(&limits)));
                });
            }
            VmNotice::SetGuestinfo(tools) => {
                self.with(vm, |process| {
                    (process.platform.tools.iter_mut()).for_each(|it| it.clone_from(tools));
                });
            }
            VmNotice::ExpectExtension(_)
            | VmNotice::RefreshGuestName
            | VmNotice::DiscardCrashDump => {}
        }
    }

    /// Like [`Self::with`], and fails as a request to a missing process does.
    fn call<T>(&self, vm: VmId, access: impl FnOnce(&mut Process) -> T) -> Result<T, Fault> {
        let missing = || fault(FaultCode::VmSilent, "the process does not exist", RETRIED);
        self.with(vm, access).ok_or_else(missing)
    }

    fn grow_disk(&self, vm: VmId, volume: VolumeId, bytes: u64) -> Result<(), Fault> {
        let table = &mut *lock(&self.shared.table);
        let Some(process) = table.vms.get_mut(&vm).filter(|it| !it.has_ended()) else {
            return Ok(());
        };
        table.failing.clone().map_or(Ok(()), Err)?;
        table.grown.push((vm, volume, bytes));
        let grown = process.guest_disks.grow(volume, bytes);
        grown.map_err(|error| {
            fault(
                FaultCode::DiskNotGrown,
                error.to_string(),
                "resize it again",
            )
        })
    }

    fn move_disk(
        &self,
        vm: VmId,
        volume: VolumeId,
        step: MoveStep,
        key: Option<Key>,
        files: Vec<File>,
    ) -> Result<MoveStatus, Fault> {
        let mut table = lock(&self.shared.table);
        table.move_steps.push(step);
        if let Some(process) = table.vms.get_mut(&vm) {
            let mirror = process.move_disk(volume, step, key, files);
            let mirror =
                mirror.map_err(|it| fault(FaultCode::MoveFailed, it.to_string(), "try again"))?;
            if let Some(status) = mirror.filter(|_| table.failing.is_none()) {
                return Ok(status);
            }
        }
        let error = table.failing.as_ref().map(|fault| fault.cause.clone());
        Ok(MoveStatus {
            synchronized: error.is_none(),
            error: error.map(MoveError::Other),
            ..MoveStatus::default()
        })
    }
}

impl Process {
    fn switch_to(&mut self, overlays: Vec<NewOverlay>) {
        for NewOverlay { overlay, file } in overlays {
            self.add_overlay(overlay.volume, file);
            let id = disk_id(overlay.volume);
            if let Some(device) = self.devices.iter_mut().find(|it| it.id == id) {
                device.overlay = overlay.number;
            }
        }
    }
}
