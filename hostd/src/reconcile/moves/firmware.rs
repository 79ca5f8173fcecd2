//! Moves and encrypts the UEFI variables and TPM state of a running VM.
//!
//! ```text
//!   volume synchronized ─► close ─► copy ─► commit ─► reopen ─► remove the old copy
//! ```
//! Nothing writes to closed files, so both copies are current whichever way the move is decided.
//! They are reopened as for a start, from where the state has them, and only while no report that
//! commits the copy can still be applied.

use api::FaultCode;
use api::ids::{VmId, VolumeId};
use api::vms::Boot;
use hostd_state::records::encryption::KeyOwner;
use hostd_state::records::volumes::moves::Move;
use hostd_state::transitions::moves::MoveReport;
use hostd_state::{Fault, VmRecord};
use tokio::time::sleep;
use tracing::warn;

use super::{MoveReconciler, RETRY, plan, superseded};
use crate::reconcile::{Agreed, RoundError};
use crate::storage::transfer::VmFilesPart;
use crate::storage::{FirmwareFiles, TpmState};
use crate::vms::BackendTypes;
use crate::vms::{Launcher, VmRequest};

impl<A: Agreed, B: BackendTypes> MoveReconciler<A, B> {
    /// Encrypts the state if the move encrypts the volume, before a copy of it is made.
    pub(super) async fn prepare_firmware(&self, id: VolumeId, moving: &Move) -> Result<(), Fault> {
        self.reopen_firmware(moving.vm).await?;
        let Some(vm) = self.agreed.read(|it| it.firmware_to_encrypt(id).cloned()) else {
            return Ok(());
        };
        if !moving.attempt.live {
            return self.open_files(&vm).await.map(drop);
        }
        self.close_firmware(id, moving, vm.id).await?;
        self.reopen_firmware(moving.vm).await
    }

    /// Closes and copies the state if that is still to do. Returns the report for the commit.
    pub(super) async fn copy_firmware(
        &self,
        id: VolumeId,
        moving: &Move,
    ) -> Result<MoveReport, Fault> {
        let number = moving.attempt.number;
        let rekey = self.rekey(id)?;
        let plan = self.agreed.read(|state| plan(state, id, moving, rekey));
        let mut plan = plan.ok_or_else(superseded)?;
        let moves_volume = plan.volume.take().is_some();
        let Some((files, _)) = (plan.vm_files.as_mut()).filter(|it| it.0.part != VmFilesPart::All)
        else {
            return Ok(MoveReport::Synchronized(number));
        };
        match self.close_firmware(id, moving, files.vm).await {
            // A volume must be able to leave a full pool. The VM's condition shows what stays.
            Err(fault) if moves_volume && self.is_valid(id, moving) => {
                warn!(vm = %files.vm, cause = fault.cause, "the firmware state stays in its pool");
                return Ok(MoveReport::Synchronized(number));
            }
            closed => closed?,
        }
        files.part = VmFilesPart::Firmware;
        self.copy(id, moving, plan).await?;
        Ok(MoveReport::SynchronizedWithFirmware(number))
    }

    async fn close_firmware(&self, id: VolumeId, moving: &Move, vm: VmId) -> Result<(), Fault> {
        // Without the key, the files could not be reopened.
        self.backends.volumes.key(KeyOwner::Vm(vm))?;
        while self.is_valid(id, moving) {
            let closed = self.backends.launcher.request(vm, VmRequest::CloseFirmware);
            match closed.await.map(drop) {
                Err(fault) if fault.code == FaultCode::VmSilent => sleep(RETRY).await,
                closed => return closed,
            }
        }
        Err(superseded())
    }

    /// Does nothing unless the VM's current process may have closed its state.
    pub(super) async fn reopen_firmware(&self, vm: Option<VmId>) -> Result<(), Fault> {
        let launcher = &self.backends.launcher;
        let vm = vm.filter(|vm| launcher.inspect(*vm).may_have_closed_firmware);
        let vm = self.agreed.read(|state| state.vm(vm?).cloned());
        let Some(vm) = vm.filter(|vm| self.process(vm.id) == Some(vm.generation)) else {
            return Ok(());
        };
        // Settles any earlier request whose answer was lost.
        match launcher.request(vm.id, VmRequest::CloseFirmware).await {
            Err(_) if !launcher.inspect(vm.id).may_have_closed_firmware => return Ok(()),
            closed => closed?,
        };
        let (variables, tpm) = self.open_files(&vm).await?;
        let open = VmRequest::OpenFirmware(variables, tpm);
        launcher.request(vm.id, open).await.map(drop)
    }

    /// Shortens the guest's wait. The next step of the move repeats it after an error.
    pub(super) async fn try_reopen_firmware(&self, vm: Option<VmId>) {
        if let Err(fault) = self.reopen_firmware(vm).await {
            warn!(cause = fault.cause, "could not reopen the firmware state");
        }
    }

    /// A cluster recovery drops moves without a cleanup. Call this only while no move is running.
    pub(super) async fn reopen_abandoned_firmware(&self) -> Result<(), RoundError> {
        let mut outcome = Ok(());
        for process in self.backends.launcher.list() {
            if !self.agreed.read(|it| it.has_started_move(process.vm)) {
                outcome = outcome.and(self.reopen_firmware(Some(process.vm)).await);
            }
        }
        Ok(outcome?)
    }

    /// Opening encrypts the files if the VM has a key.
    async fn open_files(
        &self,
        vm: &VmRecord,
    ) -> Result<(Option<FirmwareFiles>, Option<TpmState>), Fault> {
        let volumes = &self.backends.volumes;
        let variables = match vm.boot {
            Boot::Firmware { secure_boot, .. } if vm.uses_uefi() => {
                Some(volumes.firmware(vm.id, secure_boot).await?)
            }
            _ => None,
        };
        match vm.tpm {
            true => Ok((variables, Some(volumes.tpm(vm.id).await?))),
            false => Ok((variables, None)),
        }
    }
}
