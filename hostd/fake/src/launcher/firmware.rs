//! The firmware state of a simulated VM, as its process has received it.

use std::collections::BTreeMap;
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use api::FaultCode;
use api::ids::VmId;
use hostd_state::Fault;
use hostd_storage::{FirmwareFiles, TpmState};
use hostd_vms::{OpenedBoot, fault};

use super::FakeLauncher;
use crate::lock;

/// A point at which a move of firmware state waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirmwareHold {
    /// The guest can still write to the old files.
    BeforeClose,
    /// The files are closed, and not copied yet.
    AfterClose,
    /// The move is decided, and the files are still closed.
    BeforeOpen,
    /// The guest uses the new files, and the old ones still exist.
    AfterOpen,
}

#[derive(Debug, Default)]
pub(super) struct Moves {
    /// The generation of each process that has closed its files.
    closed: BTreeMap<VmId, u64>,
    hold: Option<FirmwareHold>,
    is_held: bool,
    is_outdated: bool,
}

impl FakeLauncher {
    /// Makes moves of firmware state wait at a point, or lets them continue.
    pub fn hold_firmware(&self, hold: Option<FirmwareHold>) {
        let moves = &mut lock(&self.shared.table).firmware;
        (moves.hold, moves.is_held) = (hold, false);
    }

    /// Whether a move has reached that point.
    pub fn is_firmware_held(&self) -> bool {
        lock(&self.shared.table).firmware.is_held
    }

    /// Makes the processes answer like those of a version that cannot close firmware state.
    pub fn set_firmware_outdated(&self, is_outdated: bool) {
        lock(&self.shared.table).firmware.is_outdated = is_outdated;
    }

    async fn pass_firmware_hold(&self, point: FirmwareHold) {
        while lock(&self.shared.table).firmware.hold == Some(point) {
            lock(&self.shared.table).firmware.is_held = true;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }

    pub(super) fn has_closed_files(&self, vm: VmId) -> bool {
        let table = lock(&self.shared.table);
        (table.vms.get(&vm))
            .is_some_and(|it| table.firmware.closed.get(&vm) == Some(&it.generation))
    }

    pub(super) async fn close_files(&self, vm: VmId) -> Result<(), Fault> {
        self.pass_firmware_hold(FirmwareHold::BeforeClose).await;
        {
            let table = &mut *lock(&self.shared.table);
            if table.firmware.is_outdated {
                return Err(fault(
                    FaultCode::VmmOutdated,
                    "an older VMM",
                    "live-upgrade the VM",
                ));
            }
            let process = table.vms.get_mut(&vm);
            let process =
                process.ok_or_else(|| fault(FaultCode::VmSilent, "no process", "retry"))?;
            table.firmware.closed.insert(vm, process.generation);
            if let Some(opened) = &mut process.opened {
                opened.tpm = None;
                // A move follows the last on-demand copy, whose map a real process has closed.
                opened.presence_maps.clear();
                if let OpenedBoot::Firmware(_) = opened.boot {
                    opened.boot = OpenedBoot::Bios;
                }
            }
        }
        self.pass_firmware_hold(FirmwareHold::AfterClose).await;
        Ok(())
    }

    pub(super) async fn open_files(
        &self,
        vm: VmId,
        variables: Option<FirmwareFiles>,
        tpm: Option<TpmState>,
    ) {
        self.pass_firmware_hold(FirmwareHold::BeforeOpen).await;
        {
            let mut table = lock(&self.shared.table);
            table.firmware.closed.remove(&vm);
            if let Some(opened) = table.vms.get_mut(&vm).and_then(|it| it.opened.as_mut()) {
                opened.tpm = tpm;
                if let Some(files) = variables {
                    opened.boot = OpenedBoot::Firmware(files);
                }
            }
        }
        self.pass_firmware_hold(FirmwareHold::AfterOpen).await;
    }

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
