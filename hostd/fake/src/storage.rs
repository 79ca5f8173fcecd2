//! Volumes and images that are entries in a table.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::FaultCode;
use api::ids::{HostId, ImageId, PoolId, VmId, VolumeId};
use api::units::Percent;
use hostd_state::Fault;
use hostd_state::records::encryption::KeyOwner;
use hostd_storage::Promise;
use hostd_storage::convert::{Found, Job};
use hostd_storage::moves::{Leftover, MovePlan};
use hostd_storage::pools::Pools;
use hostd_storage::shared::PoolPlan;
use hostd_storage::{
    CopyPlan, FirmwareFiles, Images, Overlay, Overlays, Progress, Stored, TpmState, VolumePlan,
    Volumes,
};
use hostd_sys::fault;
use tokio::sync::watch;
use vmm::crypt::Key;

use super::{empty_file, lock};

mod transfer;

/// Holds no bytes.
#[derive(Debug, Clone, Default)]
pub struct FakeVolumes {
    table: Arc<Mutex<Table<VolumeId>>>,
    variables: Arc<Mutex<BTreeSet<VmId>>>,
    tpms: Arc<Mutex<BTreeSet<VmId>>>,
    states: Arc<Mutex<BTreeSet<(VmId, u64)>>>,
    claims: Arc<Mutex<BTreeSet<(VmId, u64)>>>,
    bases: Arc<Mutex<BTreeSet<ImageId>>>,
    pools: Arc<Mutex<BTreeSet<PoolId>>>,
    away: Arc<Mutex<Option<Fault>>>,
    with_io: Arc<Mutex<Vec<VmId>>>,
    overlays: Arc<Mutex<BTreeSet<Overlay>>>,
    kept: Arc<Mutex<BTreeSet<(VmId, u32)>>>,
    copied: Arc<Mutex<BTreeMap<VolumeId, CopyPlan>>>,
    leftovers: Arc<Mutex<Vec<RemovedCopy>>>,
    held: watch::Sender<bool>,
    open_delay: Arc<Mutex<Option<Duration>>>,
}

type RemovedCopy = (Leftover, Option<PoolId>);

/// Holds no bytes.
#[derive(Debug, Clone, Default)]
pub struct FakeImages {
    table: Arc<Mutex<Table<ImageId>>>,
}

#[derive(Debug)]
struct Table<Id> {
    stored: BTreeMap<Id, u64>,
    failing: Option<Fault>,
    made: u64,
}

impl<Id> Default for Table<Id> {
    fn default() -> Self {
        Self {
            stored: BTreeMap::new(),
            failing: None,
            made: 0,
        }
    }
}

impl<Id: Copy> Table<Id> {
    fn list(&self) -> Vec<Stored<Id>> {
        self.stored
            .iter()
            .map(|(id, size_bytes)| Stored {
                id: *id,
                size_bytes: *size_bytes,
            })
            .collect()
    }
}

impl FakeVolumes {
    /// From now on creating fails so, or works again.
    pub fn fail(&self, fault: Option<Fault>) {
        lock(&self.table).failing = fault;
    }

    /// From now on what is open stays so and nothing else can be opened, or all is back.
    pub fn away(&self, fault: Option<Fault>) {
        *lock(&self.away) = fault;
    }

    /// Sets the VMs whose I/O works while their pool is unavailable.
    pub fn set_vms_with_io(&self, vms: Vec<VmId>) {
        *lock(&self.with_io) = vms;
    }

    /// From now on copies are begun and do not end, or they do.
    pub fn hold_copies(&self, held: bool) {
        self.held.send_replace(held);
    }

    /// Makes each later open of a volume, and each creation of an overlay, take this long.
    pub fn delay_opens(&self, delay: Duration) {
        *lock(&self.open_delay) = Some(delay);
    }

    async fn delay(&self) {
        let delay = *lock(&self.open_delay);
        if let Some(delay) = delay {
            tokio::time::sleep(delay).await;
        }
    }

    /// What a volume was copied from, if it was.
    pub fn copied(&self, volume: VolumeId) -> Option<CopyPlan> {
        lock(&self.copied).get(&volume).cloned()
    }

    /// The obsolete copies that volume moves have removed, with their pools.
    pub fn removed_leftovers(&self) -> Vec<RemovedCopy> {
        lock(&self.leftovers).clone()
    }

    /// How many volumes were ever made.
    pub fn made(&self) -> u64 {
        lock(&self.table).made
    }

    /// Whether there are variables of the VM's firmware.
    pub fn has_variables(&self, vm: VmId) -> bool {
        lock(&self.variables).contains(&vm)
    }

    /// Whether there is something that the VM's TPM keeps.
    pub fn has_tpm(&self, vm: VmId) -> bool {
        lock(&self.tpms).contains(&vm)
    }

    /// Whether there is what linked clones of an image read.
    pub fn has_base(&self, image: ImageId) -> bool {
        lock(&self.bases).contains(&image)
    }

    /// How long a volume is.
    pub fn size(&self, volume: VolumeId) -> Option<u64> {
        lock(&self.table).stored.get(&volume).copied()
    }

    /// The bytes of a volume are gone.
    pub fn lose(&self, volume: VolumeId) {
        lock(&self.table).stored.remove(&volume);
    }
}

impl FakeVolumes {
    /// The numbers of the snapshots for which a VM's variables are kept.
    pub fn kept(&self, vm: VmId) -> Vec<u32> {
        let kept = lock(&self.kept);
        let its = kept.iter().filter(|(of, _)| *of == vm);
        its.map(|(_, number)| *number).collect()
    }

    fn works(&self) -> Result<(), Fault> {
        lock(&self.table).failing.clone().map_or(Ok(()), Err)
    }

    /// The file is there.
    fn has_file(&self, volume: VolumeId, number: u32) -> Result<(), Fault> {
        let has = match number {
            0 => lock(&self.table).stored.contains_key(&volume),
            number => lock(&self.overlays).contains(&Overlay { volume, number }),
        };
        has.then_some(()).ok_or_else(|| {
            fault(
                FaultCode::StorageError,
                "there is no such file",
                "create it",
            )
        })
    }
}

impl Overlays for FakeVolumes {
    async fn overlays(&self) -> Result<Vec<Overlay>, Fault> {
        Ok(lock(&self.overlays).iter().copied().collect())
    }

    async fn create_overlay(
        &self,
        overlay: Overlay,
        on: u32,
        _size_bytes: u64,
        _running: bool,
    ) -> Result<(), Fault> {
        self.delay().await;
        self.works()?;
        self.has_file(overlay.volume, on)?;
        lock(&self.overlays).insert(overlay);
        Ok(())
    }

    async fn open_overlay(&self, overlay: Overlay, _read_only: bool) -> Result<File, Fault> {
        self.has_file(overlay.volume, overlay.number)?;
        empty_file()
    }

    async fn merge_overlay(&self, overlay: Overlay, into: u32, _: u64) -> Result<(), Fault> {
        self.works()?;
        self.has_file(overlay.volume, overlay.number)?;
        self.has_file(overlay.volume, into)
    }

    async fn open_merge_target(&self, volume: VolumeId, number: u32) -> Result<File, Fault> {
        self.works()?;
        self.has_file(volume, number)?;
        empty_file()
    }

    async fn remove_overlay(&self, overlay: Overlay) -> Result<(), Fault> {
        lock(&self.overlays).remove(&overlay);
        Ok(())
    }

    async fn keep_state(&self, vm: VmId, generation: u64, _number: u32) -> Result<(), Fault> {
        self.works()?;
        match lock(&self.states).contains(&(vm, generation)) {
            true => Ok(()),
            false => Err(fault(
                FaultCode::StorageError,
                "there is no such saved state",
                "",
            )),
        }
    }

    async fn restore_state(&self, vm: VmId, _number: u32, generation: u64) -> Result<(), Fault> {
        self.works()?;
        lock(&self.states).insert((vm, generation));
        Ok(())
    }

    async fn keep_firmware(&self, vm: VmId, number: u32) -> Result<(), Fault> {
        lock(&self.kept).insert((vm, number));
        Ok(())
    }

    async fn restore_firmware(&self, vm: VmId, number: u32) -> Result<(), Fault> {
        match lock(&self.kept).contains(&(vm, number)) {
            true => Ok(()),
            false => Err(fault(
                FaultCode::StorageError,
                "no UEFI variables are stored",
                "",
            )),
        }
    }

    async fn drop_kept(&self, vm: VmId, number: u32) -> Result<(), Fault> {
        lock(&self.kept).remove(&(vm, number));
        Ok(())
    }
}

impl Volumes for FakeVolumes {
    fn key(&self, _: KeyOwner) -> Result<Option<Key>, Fault> {
        Ok(None)
    }

    async fn list(&self) -> Result<Vec<Stored<VolumeId>>, Fault> {
        Ok(lock(&self.table).list())
    }

    async fn create(&self, plan: VolumePlan, progress: Progress) -> Result<(), Fault> {
        let mut table = lock(&self.table);
        if let Some(fault) = &table.failing {
            return Err(fault.clone());
        }
        let linked = plan.from.filter(|from| from.linked.is_some());
        lock(&self.bases).extend(linked.map(|from| from.image));
        if table.stored.insert(plan.volume, plan.size_bytes).is_none() {
            table.made += 1;
        }
        progress.send_replace(Percent(100));
        Ok(())
    }

    async fn copy(&self, plan: CopyPlan, progress: Progress) -> Result<(), Fault> {
        for file in &plan.files {
            self.has_file(plan.of, *file)?;
        }
        let (volume, size_bytes) = (plan.volume, plan.size_bytes);
        lock(&self.copied).insert(volume, plan);
        let mut held = self.held.subscribe();
        // Nobody left to let go is as good as being let go.
        let _ = held.wait_for(|held| !held).await;
        hostd_storage::progress::report(&progress, 99)
            .map_err(|_| fault(FaultCode::StorageError, "cancelled", "retry"))?;
        let plan = VolumePlan::empty(volume, size_bytes);
        self.create(plan, progress).await
    }

    async fn grow(&self, volume: VolumeId, size_bytes: u64) -> Result<(), Fault> {
        let mut table = lock(&self.table);
        if let Some(fault) = &table.failing {
            return Err(fault.clone());
        }
        match table.stored.get_mut(&volume) {
            Some(size) => *size = size_bytes.max(*size),
            None => {
                return Err(fault(
                    FaultCode::StorageError,
                    "there is no such volume",
                    "create it",
                ));
            }
        }
        Ok(())
    }

    async fn remove(&self, volume: VolumeId) -> Result<(), Fault> {
        lock(&self.overlays).retain(|overlay| overlay.volume != volume);
        lock(&self.table).stored.remove(&volume);
        Ok(())
    }

    async fn open(&self, volume: VolumeId, _read_only: bool) -> Result<File, Fault> {
        self.delay().await;
        if let Some(fault) = lock(&self.away).clone() {
            return Err(fault);
        }
        match lock(&self.table).stored.contains_key(&volume) {
            true => empty_file(),
            false => Err(fault(
                FaultCode::StorageError,
                "there is no such volume",
                "create it",
            )),
        }
    }

    async fn open_base(&self, image: ImageId) -> Result<File, Fault> {
        match lock(&self.bases).contains(&image) {
            true => empty_file(),
            false => Err(no_image()),
        }
    }

    async fn remove_base(&self, image: ImageId) -> Result<(), Fault> {
        lock(&self.bases).remove(&image);
        Ok(())
    }

    async fn firmware(&self, vm: VmId, _: bool) -> Result<FirmwareFiles, Fault> {
        lock(&self.variables).insert(vm);
        Ok(FirmwareFiles {
            code: empty_file()?,
            variables: empty_file()?,
            key: None,
        })
    }

    async fn copy_firmware(&self, of: VmId, snapshot: Option<u32>, to: VmId) -> Result<(), Fault> {
        let has = match snapshot {
            Some(number) => lock(&self.kept).contains(&(of, number)),
            None => self.has_variables(of),
        };
        if has {
            lock(&self.variables).insert(to);
        }
        Ok(())
    }

    async fn folder(&self, volume: VolumeId) -> Result<PathBuf, Fault> {
        // As locked as any.
        self.open(volume, true).await?;
        Ok(PathBuf::from("/nowhere").join(volume.to_string()))
    }

    async fn tpm(&self, vm: VmId) -> Result<TpmState, Fault> {
        lock(&self.tpms).insert(vm);
        Ok(TpmState {
            folder: "/nowhere".into(),
            lock: empty_file()?,
            key: None,
        })
    }

    async fn remove_tpm(&self, vm: VmId) -> Result<(), Fault> {
        lock(&self.tpms).remove(&vm);
        Ok(())
    }

    async fn create_state(&self, vm: VmId, generation: u64) -> Result<File, Fault> {
        lock(&self.states).insert((vm, generation));
        empty_file()
    }

    async fn open_state(&self, vm: VmId, generation: u64) -> Result<Option<File>, Fault> {
        match lock(&self.states).contains(&(vm, generation)) {
            true => Ok(Some(empty_file()?)),
            false => Err(fault(
                FaultCode::StorageError,
                "there is no such saved state",
                "",
            )),
        }
    }

    async fn states(&self) -> Result<Vec<(VmId, u64)>, Fault> {
        Ok(lock(&self.states).iter().copied().collect())
    }

    async fn remove_state(&self, vm: VmId, generation: u64) -> Result<(), Fault> {
        lock(&self.states).remove(&(vm, generation));
        Ok(())
    }

    async fn claim(&self, vm: VmId, generation: u64) -> Result<(), Fault> {
        lock(&self.claims).insert((vm, generation));
        Ok(())
    }

    async fn claims(&self) -> Result<Vec<(VmId, u64)>, Fault> {
        Ok(lock(&self.claims).iter().copied().collect())
    }

    async fn remove_claims(&self, vm: VmId) -> Result<(), Fault> {
        lock(&self.claims).retain(|claim| claim.0 != vm);
        Ok(())
    }

    async fn remove_firmware(&self, vm: VmId) -> Result<(), Fault> {
        lock(&self.variables).remove(&vm);
        Ok(())
    }
}

impl Pools for FakeVolumes {
    fn pools(&self) -> Vec<PoolId> {
        lock(&self.pools).iter().copied().collect()
    }

    async fn ensure_pool(&self, plan: PoolPlan) -> Result<(), Fault> {
        lock(&self.pools).insert(plan.pool);
        lock(&self.away).clone().map_or(Ok(()), Err)
    }

    fn vms_with_io(&self, _: PoolId, _: &dyn Fn(VmId) -> Option<u32>) -> Vec<VmId> {
        lock(&self.with_io).clone()
    }

    async fn give_up_pool(&self, pool: PoolId) -> Result<(), Fault> {
        lock(&self.pools).remove(&pool);
        Ok(())
    }

    async fn copy_to_pool(&self, plan: MovePlan, progress: Progress) -> Result<Vec<File>, Fault> {
        self.works()?;
        let mut held = self.held.subscribe();
        tokio::select! {
            _ = held.wait_for(|held| !held) => {}
            () = progress.closed() => return Err(fault(FaultCode::StorageError, "cancelled", "retry")),
        }
        let chain = plan.volume.iter().flat_map(|(files, _)| &files.chain);
        chain.map(|_| empty_file()).collect()
    }

    async fn remove_leftover(&self, leftover: Leftover, pool: Option<PoolId>) -> Result<(), Fault> {
        lock(&self.leftovers).push((leftover, pool));
        Ok(())
    }

    async fn list_pool(&self, _: PoolId) -> Result<Vec<Stored<VolumeId>>, Fault> {
        match lock(&self.away).clone() {
            Some(fault) => Err(fault),
            None => Ok(lock(&self.table).list()),
        }
    }

    async fn list_pool_overlays(&self, _: PoolId) -> Result<Vec<Overlay>, Fault> {
        let away = lock(&self.away).clone();
        match away {
            Some(fault) => Err(fault),
            None => self.overlays().await,
        }
    }
}

impl FakeImages {
    /// An upload ended well.
    pub fn store(&self, image: ImageId, size_bytes: u64) {
        lock(&self.table).stored.insert(image, size_bytes);
    }
}

impl Images for FakeImages {
    async fn list(&self) -> Result<Vec<Stored<ImageId>>, Fault> {
        Ok(lock(&self.table).list())
    }

    async fn remove(&self, image: ImageId) -> Result<(), Fault> {
        lock(&self.table).stored.remove(&image);
        Ok(())
    }

    async fn open(&self, image: ImageId) -> Result<File, Fault> {
        match lock(&self.table).stored.contains_key(&image) {
            true => empty_file(),
            false => Err(no_image()),
        }
    }

    async fn copy(
        &self,
        image: ImageId,
        _: HostId,
        promise: Promise,
        _: Progress,
    ) -> Result<(), Fault> {
        self.store(image, promise.size_bytes);
        Ok(())
    }

    async fn examine(&self, image: ImageId, _job: Job) -> Result<Found, Fault> {
        // As if nothing were packed.
        lock(&self.table)
            .stored
            .get(&image)
            .map(|size| Found::Disk(*size))
            .ok_or_else(no_image)
    }
}

fn no_image() -> Fault {
    fault(
        FaultCode::StorageError,
        "there is no such image",
        "upload it",
    )
}
