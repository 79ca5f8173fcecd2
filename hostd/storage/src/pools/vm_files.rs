//! A VM's files other than its volumes: UEFI variables, TPM state, saved memory and claims.
//!
//! Each call goes to the folder that holds the files. Open files are locked like volumes.

use std::fs::File;
use std::path::PathBuf;

use api::ids::VmId;
use api::pools::Fencing;
use futures_util::future::join_all;
use hostd_state::Fault;
use hostd_state::records::encryption::KeyLabel;

use super::{HostVolumes, Store};
use crate::error::{StorageError, at};
use crate::file::FileVolumes;
use crate::point_in_time::FirmwareState;
use crate::vm_state::{Need, remove_state_volumes};
use crate::{FirmwareFiles, TpmState};

impl HostVolumes {
    /// Opens the UEFI firmware and a VM's variables, which are created from the firmware's template
    /// if missing. A VM has one set with Secure Boot and one without.
    pub async fn firmware(&self, vm: VmId, secure_boot: bool) -> Result<FirmwareFiles, Fault> {
        self.in_home(vm, Need::Current, move |home| {
            home.open_firmware(secure_boot)
        })
        .await
    }

    /// Durably replaces the UEFI variables and TPM state of a stopped VM. `None` removes a file.
    pub async fn write_firmware(
        &self,
        vm: VmId,
        secure_boot: bool,
        state: FirmwareState,
    ) -> Result<(), Fault> {
        let need = match state == FirmwareState::default() {
            true => Need::Existing,
            false => Need::Current,
        };
        let store = self.home(vm, need).await?;
        let write = self.with_vm_key(vm, move |home| home.write_firmware(secure_boot, state))?;
        store.work(move |files| Ok(write(files))).await?
    }

    /// Durably removes a VM's UEFI variables and presence maps. Idempotent.
    pub async fn remove_firmware(&self, vm: VmId) -> Result<(), Fault> {
        if let Some(pool) = self.state_volume_pool(self.places.of_vm(vm))? {
            return remove_state_volumes(&pool, vm, u64::MAX).await;
        }
        let store = self.home(vm, Need::Existing).await?;
        store.ask(move |it| Ok(it.firmware.remove(vm)?)).await
    }

    /// Rewrites the key label beside a VM's files after a rotation. If the label holds another key
    /// than the replicated state, it stays and is returned.
    pub async fn refresh_vm_key(&self, vm: VmId) -> Result<Option<KeyLabel>, Fault> {
        self.in_home(vm, Need::Existing, |home| home.refresh_label())
            .await
    }

    /// Opens a VM's TPM state, which is empty the first time.
    pub async fn tpm(&self, vm: VmId) -> Result<TpmState, Fault> {
        let pool = self.places.of_vm(vm);
        // Older releases would mistake an interrupted fence for a new TPM.
        let is_fenced = self.places.query(|state| {
            let is_nfs = matches!(state.pool(pool?)?.kind, api::pools::PoolKind::Nfs { .. });
            Some(is_nfs && state.has(hostd_state::Feature::PoolChecks))
        });
        self.in_home(vm, Need::Current, move |home| {
            let state = home.open_tpm()?;
            if is_fenced == Some(true) {
                state.fence()?;
            }
            Ok(state)
        })
        .await
    }

    /// Durably removes a VM's TPM state. Idempotent.
    pub async fn remove_tpm(&self, vm: VmId) -> Result<(), Fault> {
        let store = self.home(vm, Need::Existing).await?;
        store.ask(move |it| Ok(it.tpms.remove(vm)?)).await
    }

    /// Creates the file for the saved memory of this generation of a VM.
    pub async fn create_state(&self, vm: VmId, generation: u64) -> Result<File, Fault> {
        self.in_home(vm, Need::Current, move |home| {
            home.key_for_writing()?;
            Ok(home.files.suspended.create(vm, generation)?)
        })
        .await
    }

    /// Opens saved memory. Returns `None` if a process has already resumed from it.
    pub async fn open_state(&self, vm: VmId, generation: u64) -> Result<Option<File>, Fault> {
        self.in_home(vm, Need::Existing, move |home| {
            home.key()?;
            Ok(home.files.suspended.open(vm, generation)?)
        })
        .await
    }

    /// The VM and generation of all saved memory of this host's VMs, complete or not.
    pub async fn states(&self) -> Result<Vec<(VmId, u64)>, Fault> {
        let mut states = self.work_in(None, |it| it.suspended.list()).await?;
        let pools: Vec<_> = self.shared().values().cloned().collect();
        for pool in pools.into_iter().chain(self.mounted_states()) {
            // The list only serves clean-up, which can wait for an unavailable pool.
            let found = Store::Shared(pool).ask(|it| Ok(it.suspended.list()?)).await;
            let found = found.unwrap_or_default().into_iter();
            states.extend(found.filter(|(vm, _)| self.places.is_here(*vm)));
        }
        Ok(states)
    }

    /// Durably removes saved memory. Idempotent.
    pub async fn remove_state(&self, vm: VmId, generation: u64) -> Result<(), Fault> {
        let store = self.home(vm, Need::Existing).await?;
        store
            .ask(move |it| Ok(it.suspended.remove(vm, generation)?))
            .await
    }

    /// Durably stores the saved memory of this generation with snapshot `number`.
    pub async fn keep_state(&self, vm: VmId, generation: u64, number: u32) -> Result<(), Fault> {
        let keep = move |it: FileVolumes| {
            let left = it.space()?.left();
            it.suspended.keep(vm, generation, number, left)
        };
        self.home(vm, Need::Existing).await?.work(keep).await
    }

    /// Durably makes the memory of snapshot `number` the saved memory of this generation.
    pub async fn restore_state(&self, vm: VmId, number: u32, generation: u64) -> Result<(), Fault> {
        let restore = move |it: FileVolumes| {
            let left = it.space()?.left();
            it.suspended.restore(vm, number, generation, left)
        };
        self.home(vm, Need::Existing).await?.work(restore).await
    }

    /// Durably stores a VM's UEFI variables and TPM state with snapshot `number`.
    pub async fn keep_firmware(&self, vm: VmId, number: u32) -> Result<(), Fault> {
        let store = self.home(vm, Need::Existing).await?;
        store.ask(move |it| Ok(it.firmware.keep(vm, number)?)).await
    }

    /// Durably reverts a VM's UEFI variables and TPM state to snapshot `number`.
    pub async fn restore_firmware(&self, vm: VmId, number: u32) -> Result<(), Fault> {
        let store = self.home(vm, Need::Existing).await?;
        store
            .ask(move |it| Ok(it.firmware.restore(vm, number)?))
            .await
    }

    /// Counts a snapshot's files of UEFI variables and TPM state.
    pub async fn count_kept(&self, vm: VmId, number: u32) -> Result<u8, Fault> {
        let count = move |files: FileVolumes| -> Result<u8, Fault> {
            let exists = |it: &PathBuf| it.try_exists().map(u8::from).map_err(at("read", it));
            let paths = files.firmware.kept(vm, number).map(|it| it.1);
            Ok(paths.iter().map(exists).sum::<Result<u8, StorageError>>()?)
        };
        self.home(vm, Need::Existing).await?.ask(count).await
    }

    /// Durably removes a snapshot's memory, UEFI variables and TPM state. Idempotent.
    pub async fn drop_kept(&self, vm: VmId, number: u32) -> Result<(), Fault> {
        let remove = move |it: FileVolumes| -> Result<(), Fault> {
            it.suspended.drop_kept(vm, number)?;
            Ok(it.firmware.drop_kept(vm, number)?)
        };
        self.home(vm, Need::Existing).await?.ask(remove).await
    }

    /// Durably notifies the host that has a VM's files open that this generation is to start.
    pub async fn claim(&self, vm: VmId, generation: u64) -> Result<(), Fault> {
        let store = self.claim_store(vm)?;
        store
            .ask(move |it| Ok(it.claims.make(vm, generation)?))
            .await
    }

    /// The claims in all shared pools that respond now.
    pub async fn claims(&self) -> Result<Vec<(VmId, u64)>, Fault> {
        let pools: Vec<_> = self.shared().values().cloned().map(Store::Shared).collect();
        let mut listings = Vec::new();
        for pool in &pools {
            listings.push(pool.ask(|it| Ok(it.claims.list()?)));
        }
        let found = join_all(listings).await;
        Ok(found.into_iter().flatten().flatten().collect())
    }

    /// Durably removes the claims on a VM. Idempotent.
    pub async fn remove_claims(&self, vm: VmId) -> Result<(), Fault> {
        let store = self.claim_store(vm)?;
        store.ask(move |it| Ok(it.claims.remove(vm)?)).await
    }

    /// Claims need a file pool that other hosts can read.
    fn claim_store(&self, vm: VmId) -> Result<Store, Fault> {
        let home = self.places.of_vm(vm);
        let pool = self.places.query(|state| {
            let disks = state
                .vm(vm)?
                .disks
                .iter()
                .filter_map(|disk| state.volume(disk.volume)?.pool);
            Some(
                home.into_iter()
                    .chain(disks)
                    .find(|pool| state.pool_properties(Some(*pool)).fencing == Fencing::FileLocks),
            )
        });
        self.store(pool.unwrap_or(home))
    }
}
