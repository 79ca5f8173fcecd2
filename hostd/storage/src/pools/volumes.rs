//! Implements [`Volumes`]: routes each call to the pool of the volume, or to the VM's folder.

use std::fs::File;
use std::path::PathBuf;

use api::ids::{ImageId, VmId, VolumeId};
use futures_util::future::join_all;
use hostd_state::Fault;
use hostd_state::records::encryption::KeyOwner;
use hostd_state::transitions::volumes::refresh::CopyKey;
use vmm::crypt::Key;

use super::layout::Purpose;
use super::pool::Wait;
use super::{HostVolumes, Store, on};
use crate::allocation::AllocationScan;
use crate::driver::Access;
use crate::file::shared::SharedPool;
use crate::point_in_time::FirmwareState;
use crate::vm_state::checkpoints::CheckpointStore;
use crate::vm_state::{Need, remove_state_volumes};
use crate::{
    Attachment, CopyPlan, DiskLayers, FirmwareFiles, Overlay, Progress, Stored, TpmState,
    VolumePlan, Volumes,
};

impl Volumes for HostVolumes {
    async fn list(&self) -> Result<Vec<Stored<VolumeId>>, Fault> {
        let alternates = self.alternates();
        self.current_volumes(self.own.list().await?, &alternates)
    }

    async fn create(&self, plan: VolumePlan, progress: Progress) -> Result<(), Fault> {
        self.create_volume(plan, progress).await
    }

    async fn copy(&self, plan: CopyPlan, progress: Progress) -> Result<(), Fault> {
        self.create_copy(plan, progress).await
    }

    async fn grow(&self, volume: VolumeId, size_bytes: u64) -> Result<(), Fault> {
        let volume = self.stored(volume);
        let pool = self.pool_of(volume)?;
        pool.call(volume, Wait::Moderately, move |it| {
            it.grow(volume, size_bytes)
        })
        .await
    }

    async fn remove(&self, volume: VolumeId) -> Result<(), Fault> {
        self.remove_copies(volume).await
    }

    async fn open(&self, volume: VolumeId, read_only: bool) -> Result<File, Fault> {
        let volume = self.stored(volume);
        let access = if read_only {
            Access::ReadOnly
        } else {
            Access::Exclusive
        };
        let pool = self.pool_of(volume)?;
        pool.call(volume, Wait::Briefly, move |it| it.attach(volume, access))
            .await
    }

    fn key(&self, owner: KeyOwner) -> Result<Option<Key>, Fault> {
        self.label(owner)?
            .map(|it| self.keyring.open(&it))
            .transpose()
    }

    async fn attach_disk(
        &self,
        disk: DiskLayers<'_>,
        read_only: bool,
    ) -> Result<Attachment, Fault> {
        let placement = self.placement(disk.volume);
        self.check_layout(disk.volume, Purpose::Use).await?;
        let attachment = crate::attachment::open(self, disk, read_only).await?;
        self.confirm(placement).await?;
        Ok(attachment)
    }

    fn has_device_layers(&self, volume: VolumeId) -> bool {
        self.layered_pool(self.places.of_volume(volume)).is_some()
    }

    async fn prepare_merge(&self, overlay: Overlay, into: u32) -> Result<(), Fault> {
        let overlay = self.stored_overlay(overlay);
        self.with_layers(overlay.volume, move |it| it.prepare_merge(overlay, into))
            .await
    }

    fn allocation_scan(&self, volume: VolumeId) -> Option<AllocationScan> {
        self.scan_of(volume, |it| it.pool.filter(|_| it.moving.is_none()))
    }

    async fn folder(&self, volume: VolumeId) -> Result<PathBuf, Fault> {
        self.mounts.check_folder_support()?;
        on!(self.store(self.places.of_volume(volume)), ask, files => files.folder(volume))
    }

    async fn open_base(&self, image: ImageId) -> Result<File, Fault> {
        self.own.open_base(image).await
    }

    async fn open_base_of(&self, volume: VolumeId, image: ImageId) -> Result<File, Fault> {
        let volume = self.stored(volume);
        let pool = self.pool_of(volume)?;
        pool.call_chains(volume, Wait::Briefly, move |it| {
            it.attach_base(volume, image)
        })
        .await
    }

    async fn remove_base(&self, image: ImageId) -> Result<(), Fault> {
        self.own.remove_base(image).await
    }

    async fn firmware(&self, vm: VmId, secure_boot: bool) -> Result<FirmwareFiles, Fault> {
        self.in_home(vm, Need::Current, move |home| {
            home.open_firmware(secure_boot)
        })
        .await
    }

    async fn copy_firmware(&self, of: VmId, snapshot: Option<u32>, to: VmId) -> Result<(), Fault> {
        self.clone_variables(of, snapshot, to).await
    }

    async fn refresh_vm_key(
        &self,
        vm: VmId,
    ) -> Result<Option<hostd_state::records::encryption::KeyLabel>, Fault> {
        self.in_home(vm, Need::Existing, |home| home.refresh_label())
            .await
    }

    async fn write_firmware(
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

    fn checkpoints(&self) -> Option<CheckpointStore> {
        Some(self.checkpoints.clone())
    }

    async fn presence_map(&self, vm: VmId, volume: VolumeId) -> Result<Option<File>, Fault> {
        self.open_presence_map(vm, volume.into()).await
    }

    async fn presence_map_of(&self, vm: VmId, copy: CopyKey) -> Result<Option<File>, Fault> {
        self.open_presence_map(vm, copy).await
    }

    async fn remove_firmware(&self, vm: VmId) -> Result<(), Fault> {
        if let Some(pool) = self.state_volume_pool(self.places.of_vm(vm))? {
            return remove_state_volumes(&pool, vm, u64::MAX).await;
        }
        on!(self.home(vm, Need::Existing).await, ask, files => files.remove_firmware(vm))
    }

    async fn tpm(&self, vm: VmId) -> Result<TpmState, Fault> {
        let pool = self.places.of_vm(vm);
        // Older releases would take an interrupted fence for a new TPM.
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

    async fn remove_tpm(&self, vm: VmId) -> Result<(), Fault> {
        on!(self.home(vm, Need::Existing).await, ask, files => files.remove_tpm(vm))
    }

    async fn create_state(&self, vm: VmId, generation: u64) -> Result<File, Fault> {
        self.in_home(vm, Need::Current, move |home| {
            home.key_for_writing()?;
            Ok(home.files.suspended.create(vm, generation)?)
        })
        .await
    }

    async fn open_state(&self, vm: VmId, generation: u64) -> Result<Option<File>, Fault> {
        self.in_home(vm, Need::Existing, move |home| {
            home.key()?;
            Ok(home.files.suspended.open(vm, generation)?)
        })
        .await
    }

    async fn states(&self) -> Result<Vec<(VmId, u64)>, Fault> {
        let mut states = self.own.states().await?;
        let pools: Vec<_> = self.shared().values().cloned().collect();
        for pool in pools.into_iter().chain(self.mounted_states()) {
            // One that can not be asked now keeps them until it can: they are only looked at to be cleared away.
            let found = pool.ask(|files| async move { files.states().await }).await;
            let found = found.unwrap_or_default().into_iter();
            // Those of others are theirs.
            states.extend(found.filter(|(vm, _)| self.places.is_here(*vm)));
        }
        Ok(states)
    }

    async fn remove_state(&self, vm: VmId, generation: u64) -> Result<(), Fault> {
        on!(self.home(vm, Need::Existing).await, ask, files => files.remove_state(vm, generation))
    }

    async fn claim(&self, vm: VmId, generation: u64) -> Result<(), Fault> {
        on!(self.claim_store(vm), ask, files => files.claim(vm, generation))
    }

    async fn claims(&self) -> Result<Vec<(VmId, u64)>, Fault> {
        let pools: Vec<_> = self.shared().values().cloned().collect();
        let claims = |pool: &SharedPool| {
            let pool = pool.clone();
            async move { pool.ask(|files| async move { files.claims().await }).await }
        };
        // Side by side, and one that can not be asked now is asked the next time.
        let found = join_all(pools.iter().map(claims)).await;
        Ok(found.into_iter().flatten().flatten().collect())
    }

    async fn remove_claims(&self, vm: VmId) -> Result<(), Fault> {
        on!(self.claim_store(vm), ask, files => files.remove_claims(vm))
    }
}
