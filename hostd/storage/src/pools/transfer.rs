//! Transfers the host-local files of a VM to another host, for a live migration.
//!
//! The daemons copy the files that do not change while the VM runs. The VM processes then mirror
//! each writable disk into the empty head file that [`HostVolumes::receive_files`] has created.
//! Both hosts derive every file name from the replicated state; a peer never names a file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;

use api::FaultCode;
use api::ids::{HostId, ImageId, PoolId, VmId, VolumeId};
use api::volumes::VolumePhase;
use hostd_state::records::encryption::KeyOwner;
use hostd_state::records::volumes::VolumeRecord;
use hostd_state::{Fault, State, VmRecord};
use hostd_sys::fault;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use self::devices::Device;
use crate::driver::{Access, DriverError};
use crate::error::StorageError;
use crate::file::{FileVolumes, Opener, blocking, open_locked, open_unlocked};
use crate::pools::layout::Purpose;
use crate::pools::pool::Wait;
use crate::pools::{HostVolumes, Store};
use crate::vm_state::vm_key::VmHome;
use crate::vm_state::{Need, remove_state_volumes};
use crate::{Attachment, DiskLayers, FirmwareFiles, TpmState};

mod devices;
pub(crate) mod files;
#[cfg(test)]
pub(crate) mod tests;
mod wire;

/// The files of a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeFiles {
    /// The volume.
    pub volume: VolumeId,
    /// Its size.
    pub size_bytes: u64,
    /// The numbers of all its files, including other branches of the snapshot tree.
    pub all: Vec<u32>,
    /// The numbers of the head file and its backing files, in that order.
    pub chain: Vec<u32>,
    /// The base image of a linked clone.
    pub linked: Option<ImageId>,
    /// A VM process writes to the head file, which is therefore mirrored instead of copied.
    pub mirrored: bool,
}

impl VolumeFiles {
    /// Lists the files of `volume`.
    pub fn of(volume: &VolumeRecord, mirrored: bool) -> Self {
        Self {
            volume: volume.id,
            size_bytes: volume.size.bytes().unwrap_or(u64::MAX),
            all: volume.files.all().collect(),
            chain: volume.files.chain(volume.files.head()),
            linked: volume.linked_to(),
            mirrored,
        }
    }
}

/// A VM's UEFI variables and TPM state, and its snapshots' copies of these and of memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmFiles {
    /// The VM.
    pub vm: VmId,
    /// The numbers of its snapshots.
    pub snapshots: Vec<u32>,
    /// The snapshots that a move leaves behind.
    pub dropped: Vec<u32>,
    /// The generation whose saved memory is included, if the VM is suspended.
    pub suspended: Option<u64>,
    /// Whether the VM's key label is included.
    pub key_label: bool,
    /// The volumes whose records of a finished import or restore are included.
    pub copies: Vec<VolumeId>,
    /// The part of these files that a volume move copies.
    pub part: VmFilesPart,
}

/// The files of a running VM are copied in two passes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum VmFilesPart {
    /// Every file.
    All,
    /// The files that the guest cannot change.
    Immutable,
    /// The current UEFI variables and TPM state, which are added to the first part.
    Firmware,
}

/// The stored snapshots of a VM that the state lacks, as after a restore of the configuration.
#[derive(Default)]
pub(crate) struct UnknownSnapshots {
    pub(crate) numbers: Vec<u32>,
    /// How many of them have saved memory.
    pub(crate) with_memory: u8,
}

impl VmFiles {
    /// Lists the files of `vm` that a migration transfers, which exclude a suspended VM's memory.
    pub fn of(vm: &VmRecord) -> Self {
        Self {
            vm: vm.id,
            snapshots: vm.snapshots.taken.iter().map(|it| it.number).collect(),
            suspended: None,
            key_label: true,
            copies: vm.disks.iter().map(|it| it.volume).collect(),
            part: VmFilesPart::All,
            dropped: Vec::new(),
        }
    }
}

/// Everything that a VM stores on its host's local disk and in its host's LVM pools.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransferPlan {
    /// The VM.
    pub vm: VmId,
    /// Its local volumes.
    pub volumes: Vec<VolumeFiles>,
    /// Its other files, unless they are in a shared pool.
    pub vm_files: Option<VmFiles>,
    /// Its other files, if they are in a state volume.
    state_volume: Option<VmFiles>,
    /// The host of each of these volumes. A volume is never removed or replaced there.
    owners: BTreeSet<HostId>,
    /// The base images of these volumes, each with the hosts that have linked clones of it.
    bases: BTreeMap<ImageId, BTreeSet<HostId>>,
    /// Its volumes in LVM pools.
    devices: Vec<Device>,
    /// What earlier migrations have left in each host's LVM pools.
    stale_copies: BTreeMap<HostId, BTreeSet<(VolumeId, PoolId)>>,
}

impl TransferPlan {
    /// The plan for a VM, or `None` if the VM does not exist. It lists the same files before and
    /// after the switch-over.
    pub fn of(state: &State, vm: VmId) -> Option<Self> {
        let record = state.vm(vm)?;
        // Both hosts must list the same files, and releases without encryption list no label.
        let keys = state.encryption();
        let files = || VmFiles {
            key_label: keys.current.is_some() || !keys.data_keys.is_empty(),
            ..VmFiles::of(record)
        };
        let mut plan = Self {
            vm,
            volumes: Vec::new(),
            vm_files: state.home_pool(record).is_none().then(files),
            state_volume: state.has_state_volume(record).then(files),
            owners: BTreeSet::new(),
            bases: BTreeMap::new(),
            devices: Vec::new(),
            stale_copies: record.migrations.stale_copies.clone(),
        };
        for id in record.volumes() {
            let volume = state.volume(id)?;
            // A stale copy of a failed volume may be the last one, so no clean-up removes it.
            if state.is_shared(volume) || volume.phase == VolumePhase::Failed {
                continue;
            }
            let is_written = record
                .disks
                .iter()
                .any(|it| it.volume == id && !it.read_only);
            let is_mirrored = is_written && !record.migrations.is_cold();
            if volume.pool.is_some() {
                plan.devices.push(Device {
                    volume: volume.id,
                    size_bytes: volume.size.bytes().unwrap_or(u64::MAX),
                    mirrored: is_mirrored,
                });
                continue;
            }
            plan.volumes.push(VolumeFiles::of(volume, is_mirrored));
            plan.owners.insert(volume.host);
            if let Some(image) = volume.linked_to() {
                plan.bases.insert(image, state.hosts_with_base(image));
            }
        }
        Some(plan)
    }

    /// Whether all of the VM's storage is shared.
    pub fn is_empty(&self) -> bool {
        self.volumes.is_empty() && self.devices.is_empty() && self.vm_files.is_none()
    }

    /// The volumes that the VM process has to mirror.
    pub fn mirrored(&self) -> Vec<VolumeId> {
        let mirrored = self.volumes.iter().filter(|volume| volume.mirrored);
        let devices = self.devices.iter().filter(|device| device.mirrored);
        let devices = devices.map(|device| device.volume);
        mirrored.map(|it| it.volume).chain(devices).collect()
    }

    /// The total size of the volumes that the VM process has to mirror.
    pub fn mirrored_bytes(&self) -> u64 {
        let files = self.volumes.iter().filter(|volume| volume.mirrored);
        let devices = self.devices.iter().filter(|device| device.mirrored);
        let devices = devices.map(|device| device.size_bytes);
        files.map(|it| it.size_bytes).chain(devices).sum()
    }

    /// An upper bound of the volume data that is transferred.
    pub fn total_bytes(&self) -> u64 {
        let files = (self.volumes.iter()).map(|it| it.size_bytes * it.all.len() as u64);
        let devices = self.devices.iter().map(|device| device.size_bytes);
        files.chain(devices).sum()
    }

    fn entries(&self, pool: &FileVolumes) -> Vec<files::Entry> {
        let volumes = self.volumes.iter().flat_map(|it| pool.volume_entries(it));
        let others = self.vm_files.iter().flat_map(|it| pool.vm_entries(it));
        let bases = self.bases.keys().map(|image| pool.base_entry(*image));
        volumes.chain(others).chain(bases).collect()
    }
}

/// The storage side of a live migration.
///
/// The `*_incoming` methods lock local files. They leave files in shared pools unlocked, because
/// the source holds those locks until the switch-over.
impl HostVolumes {
    /// Source: writes the plan's immutable files, sparse and checksummed. Returns the bytes sent.
    pub async fn send_files(
        &self,
        plan: &TransferPlan,
        to: &mut (impl AsyncWrite + Unpin + Send),
    ) -> Result<u64, Fault> {
        for files in &plan.volumes {
            self.check_source(None, self.stored(files.volume)).await?;
            self.check_layout(files.volume, Purpose::Move).await?;
        }
        let mut plan = plan.clone();
        if let Some(files) = &mut plan.vm_files {
            let store = Store::Own(Box::new(self.own.clone()));
            let unknown = self.unknown_snapshots(&store, files).await?;
            wire::send_unknown(&unknown.numbers, to).await?;
            files.snapshots.extend(unknown.numbers);
        }
        let mut bytes = wire::send(self.stored_entries(&plan), to).await?;
        if let Some(files) = &mut plan.state_volume {
            let store = self.home(plan.vm, Need::Existing).await?;
            let exists = matches!(store, Store::Shared(_));
            let unknown = self.unknown_snapshots(&store, files).await?;
            // 0 without a state volume; otherwise 1 plus the unknown snapshots with saved memory.
            to.write_u8(if exists {
                unknown.with_memory.saturating_add(1)
            } else {
                0
            })
            .await
            .map_err(DriverError::from)?;
            if exists {
                wire::send_unknown(&unknown.numbers, to).await?;
                files.snapshots.extend(unknown.numbers);
                bytes += wire::send(store.work(Ok).await?.vm_entries(files), to).await?;
            }
        }
        for device in &plan.devices {
            bytes += self.send_device(*device, to).await?;
        }
        Ok(bytes)
    }

    /// Destination: durably stores what [`Self::send_files`] wrote, and creates the empty head
    /// files. Replaces the leftovers of earlier migrations. Reads nothing past the last file.
    pub async fn receive_files(
        &self,
        plan: &TransferPlan,
        from: &mut (impl AsyncRead + Unpin + Send),
    ) -> Result<(), Fault> {
        self.remove_private(plan).await?;
        for files in &plan.volumes {
            self.prepare_label(files.volume).await?;
        }
        let (mut plan, unknown) = (plan.clone(), wire::receive_start(from).await?);
        if let Some(files) = &mut plan.vm_files {
            files.snapshots.extend(unknown);
        }
        wire::receive(&self.own, self.stored_entries(&plan), from).await?;
        if let Some(files) = &mut plan.state_volume
            && let Some(extra) = from
                .read_u8()
                .await
                .map_err(DriverError::from)?
                .checked_sub(1)
        {
            let (vm, home) = (plan.vm, self.places.of_vm(plan.vm));
            let store = self
                .vm_store_with_room(home, vm, Need::Incoming, extra)
                .await?;
            let pool = store
                .work(move |pool| pool.remove_vm_files(vm).map(|()| pool))
                .await?;
            files.snapshots.extend(wire::receive_start(from).await?);
            wire::receive(&pool, pool.vm_entries(files), from).await?;
        }
        for device in &plan.devices {
            self.receive_device(*device, from).await?;
        }
        Ok(())
    }

    /// Like [`Self::attach_disk`], while the source still uses the disk.
    pub async fn attach_incoming(
        &self,
        disk: DiskLayers<'_>,
        read_only: bool,
    ) -> Result<Attachment, Fault> {
        let placement = self.placement(disk.volume);
        let key = self.key(KeyOwner::Volume(disk.volume))?;
        let opened = self.open_incoming(disk.volume, disk.chain, disk.linked, read_only);
        let (head, backing) = opened.await?;
        self.confirm(placement).await?;
        Ok(Attachment { head, backing, key })
    }

    /// Opens the head and the backing files of a volume. `files` are their numbers, head first.
    async fn open_incoming(
        &self,
        volume: VolumeId,
        files: &[u32],
        linked: Option<ImageId>,
        read_only: bool,
    ) -> Result<(File, Vec<File>), Fault> {
        let incoming = self.places.query(|state| state.incoming_pool(volume));
        let pool = self.pool(incoming.or_else(|| self.places.of_volume(volume)))?;
        let (stored, chain) = (self.stored(volume), files.to_vec());
        let opened = pool.call(stored, Wait::Briefly, move |driver| match driver.chains() {
            Some(chains) => chains.attach_incoming(stored, &chain, read_only),
            None if read_only => Ok((driver.attach(stored, Access::ReadOnly)?, Vec::new())),
            None => Ok((driver.attach(stored, Access::Migrating)?, Vec::new())),
        });
        let (head, mut backing) = opened.await?;
        if let Some(image) = linked {
            backing.push(self.open_base_of(volume, image).await?);
        } else if self.has_device_layers(volume) {
            backing.push(crate::attachment::empty_base().map_err(DriverError::from)?);
        }
        Ok((head, backing))
    }

    /// Opens the firmware and the VM's UEFI variables.
    pub async fn firmware_incoming(
        &self,
        vm: VmId,
        secure_boot: bool,
    ) -> Result<FirmwareFiles, Fault> {
        self.in_incoming_home(vm, move |home, open| {
            home.incoming_firmware(secure_boot, open)
        })
        .await
    }

    /// Opens the VM's TPM state.
    pub async fn tpm_incoming(&self, vm: VmId) -> Result<TpmState, Fault> {
        self.in_incoming_home(vm, |home, open| home.incoming_tpm(open))
            .await
    }

    /// Durably removes the plan's files from this host. Idempotent. The plan must be current.
    ///
    /// Fails with `volume_in_use` while a process has a file open, and with `vm_is_here` on the
    /// host that owns the VM.
    pub async fn remove_files(&self, plan: &TransferPlan) -> Result<(), Fault> {
        self.remove_private(plan).await?;
        if let Some(pool) = self.state_volume_pool(self.places.of_vm(plan.vm))? {
            remove_state_volumes(&pool, plan.vm, self.state_epoch(plan.vm)).await?;
        }
        for (image, hosts) in &plan.bases {
            if hosts.contains(&self.place.host) {
                continue;
            }
            let (bases, image) = (self.own.bases.clone(), *image);
            blocking(move || match bases.remove(image) {
                // Another clone of the image is migrating to or from this host.
                Err(StorageError::Busy { .. }) => Ok(()),
                removed => removed,
            })
            .await?;
        }
        if let Some(copies) = plan.stale_copies.get(&self.place.host) {
            for (volume, pool) in copies {
                self.remove_stale_device(*volume, *pool).await?;
            }
        }
        Ok(())
    }

    /// The plan's files in local storage, under their stored IDs.
    fn stored_entries(&self, plan: &TransferPlan) -> Vec<files::Entry> {
        let mut plan = plan.clone();
        for files in &mut plan.volumes {
            files.volume = self.stored(files.volume);
        }
        plan.entries(&self.own)
    }

    /// The stored snapshots that the state lacks.
    async fn unknown_snapshots(
        &self,
        store: &Store,
        files: &VmFiles,
    ) -> Result<UnknownSnapshots, Fault> {
        let files = files.clone();
        store.work(move |it| it.unknown_snapshots(&files)).await
    }

    async fn in_incoming_home<R: Send + 'static>(
        &self,
        vm: VmId,
        work: impl FnOnce(VmHome, Opener) -> Result<R, Fault> + Send + 'static,
    ) -> Result<R, Fault> {
        let store = self.home(vm, Need::Incoming).await?;
        let open: Opener = match store {
            Store::Own(_) => open_locked,
            Store::Shared(_) => open_unlocked,
        };
        let work = self.with_vm_key(vm, move |home| work(home, open))?;
        store.ask(work).await
    }

    /// Removes the plan's files except the base images.
    async fn remove_private(&self, plan: &TransferPlan) -> Result<(), Fault> {
        if self.places.is_here(plan.vm) || plan.owners.contains(&self.place.host) {
            return Err(fault(
                FaultCode::VmIsHere,
                "the VM's files cannot be replaced or removed on the host that owns the VM",
                "check which host the VM is on, then retry",
            ));
        }
        for files in &plan.volumes {
            for stored in self.stored_names(files.volume) {
                self.work_in(None, move |it| it.remove_now(stored)).await?;
            }
        }
        let (pool, files) = (self.own.clone(), plan.vm_files.clone());
        blocking(move || files.map_or(Ok(()), |files| pool.remove_vm_files(files.vm))).await
    }
}
