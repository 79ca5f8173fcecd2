//! The real storage of the tests' hosts, in a temporary directory, and ways to break it.

use std::fs::File;
use std::path::PathBuf;

use api::ids::PoolId;
use api::pools::{LvmThin, PoolCreate, PoolKind, PoolPhase};
use hostd::fake::{DriverControl, FakeMounts, OpenConverter};
use hostd::storage::driver::DriverError;
use hostd::storage::error::StorageError;
use hostd::storage::file::FileVolumes;
use hostd::storage::pools::{HostVolumes, Places};
use hostd::storage::shared::Place;

use super::*;

/// The local storage of each host, and the pools that they share.
pub(super) struct Storage {
    mounts: FakeMounts,
    root: tempfile::TempDir,
}

impl Storage {
    pub(super) fn new() -> Self {
        let root = fake::temporary_directory();
        let mounts = FakeMounts::new(root.path().to_owned());
        Self { mounts, root }
    }

    /// The backends of a new daemon on `host`, which finds the volumes of earlier ones.
    pub(super) fn backends(&self, agreed: &Alone, host: HostId) -> Arc<FakeBackends> {
        let data = self.root.path().join(host.to_string());
        let local = FileVolumes::open_pool(&data).unwrap();
        let local = local.with_converter(Arc::new(OpenConverter));
        let places = Arc::new(StateOnHost(agreed.clone(), host));
        let volumes = HostVolumes::new(local, Place { data, host }, places);
        let volumes = volumes.with_mounts(Arc::new(self.mounts.clone()));
        Arc::new(fake::backends(volumes))
    }
}

/// Gives one host's storage the replicated state.
struct StateOnHost(Alone, HostId);

impl Places for StateOnHost {
    fn of_volume(&self, volume: VolumeId) -> Option<PoolId> {
        self.0.read(|state| state.volume(volume)?.pool)
    }

    fn of_vm(&self, vm: VmId) -> Option<PoolId> {
        self.0.read(|state| state.home_pool(state.vm(vm)?))
    }

    fn is_here(&self, vm: VmId) -> bool {
        self.0.read(|state| Some(state.vm(vm)?.host)) == Some(self.1)
    }

    fn read(&self, reader: &mut dyn FnMut(&State)) {
        self.0.read(reader);
    }

    fn has_lease(&self) -> bool {
        true
    }
}

/// A driver's error for a volume that another process has open.
pub(super) fn in_use() -> DriverError {
    let path = PathBuf::from("volume");
    StorageError::Busy { path }.into()
}

/// Advances a running clock by one second, and lets the timers fire.
///
/// A paused clock does not suit block pools, because it does not wait for their drivers' threads.
pub(super) async fn skip_second() {
    tokio::time::pause();
    tokio::time::advance(Duration::from_secs(1)).await;
    tokio::time::resume();
    tokio::time::sleep(Duration::from_millis(1)).await;
}

impl World {
    /// A path in an NFS pool, or with `None` in the host's local storage.
    pub(super) fn path(&self, pool: Option<PoolId>, name: &str) -> PathBuf {
        let directory = pool.map_or(self.host.0, |it| it.0).to_string();
        self.storage.root.path().join(directory).join(name)
    }

    pub(super) fn volume_path(&self, pool: Option<PoolId>, volume: VolumeId) -> PathBuf {
        self.path(pool, &format!("volumes/{volume}.raw"))
    }

    pub(super) fn variables_path(&self, pool: Option<PoolId>, vm: VmId) -> PathBuf {
        self.path(pool, &format!("firmware/{vm}.vars"))
    }

    /// The sorted names of the files in a directory of local storage.
    pub(super) fn files(&self, directory: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(None, directory)).unwrap();
        let names = entries.map(|it| it.unwrap().file_name().into_string().unwrap());
        let mut names = Vec::from_iter(names);
        names.sort();
        names
    }

    /// Reserves all of local storage with a sparse file, or frees it again.
    pub(super) fn set_full(&self, is_full: bool) {
        let path = self.path(None, "volumes/ballast");
        if !is_full {
            return fs::remove_file(path).unwrap();
        }
        let file = File::create(path).unwrap();
        let space = rustix::fs::fstatvfs(&file).unwrap();
        file.set_len(space.f_blocks * space.f_frsize).unwrap();
    }

    /// Makes the probes of an NFS pool fail, or succeed again. A failed probe unmounts the pool.
    pub(super) fn set_unavailable(&self, pool: PoolId, is_unavailable: bool) {
        let [marker, hidden] = ["limiquantix-pool", "hidden"].map(|it| self.path(Some(pool), it));
        match is_unavailable {
            true => fs::rename(marker, hidden).unwrap(),
            false => fs::rename(hidden, marker).unwrap(),
        }
    }

    pub(super) fn drivers(&self) -> &DriverControl {
        &self.storage.mounts.drivers
    }

    /// Waits until this many calls are blocked in the drivers.
    pub(super) async fn calls_are_held(&self, count: usize) {
        hostd_testing::until(async || self.drivers().waiting() == count).await;
    }

    pub(super) async fn add_nfs_pool(&self) -> PoolId {
        let (server, export) = ("nas".into(), "/vms".into());
        self.add_pool("nas", PoolKind::Nfs { server, export }).await
    }

    /// Adds an LVM pool, whose driver is simulated.
    pub(super) async fn add_block_pool(&self) -> PoolId {
        let lvm = LvmThin {
            host: Ref::Id(self.host.0),
            disks: vec!["sim-1".into()],
            mirrored: false,
            erase: vec![],
        };
        self.add_pool("lvm", PoolKind::LvmThin(lvm)).await
    }

    async fn add_pool(&self, text: &str, kind: PoolKind) -> PoolId {
        let (pool, task, name) = (PoolId::mint(), TaskId::mint(), name(text));
        let spec = PoolCreate { name, kind };
        self.agreed.apply(Command::PoolCreate { pool, task, spec });
        let phase = |state: &State| state.pool(pool).unwrap().phase_on(self.host);
        // On a busy machine, the first probe can outlast a round.
        hostd_testing::until(async || {
            self.settle().await;
            self.agreed.read(phase) == PoolPhase::Ready
        })
        .await;
        pool
    }

    /// Requests an empty volume of 64 MiB.
    pub(super) fn add_volume(&self, text: &str, pool: Option<PoolId>) -> VolumeId {
        let volume = VolumeId::mint();
        self.agreed.apply(Command::VolumeCreate {
            volume,
            task: TaskId::mint(),
            host: self.host,
            spec: VolumeCreate {
                pool: pool.map(|it| Ref::Id(it.0)),
                ..VolumeCreate::empty(name(text), Mib(64))
            },
        });
        volume
    }

    /// Replaces the disks of the VM.
    pub(super) async fn set_disks(&self, volumes: &[VolumeId]) {
        let disks = volumes.iter().map(|it| DiskSpec::new(Ref::Id(it.0)));
        self.agreed.apply(Command::VmUpdate {
            vm: self.vm,
            update: VmUpdate {
                disks: Some(disks.collect()),
                ..VmUpdate::default()
            },
            macs: vec![],
        });
        self.settle().await;
    }

    /// The VM has its only disk in a new NFS pool.
    pub(super) async fn in_pool() -> (Self, PoolId, VolumeId) {
        let world = Self::new();
        let pool = world.add_nfs_pool().await;
        let volume = world.add_volume("shared", Some(pool));
        world.set_disks(&[volume]).await;
        (world, pool, volume)
    }

    /// The VM has its only disk in a new block pool.
    pub(super) async fn in_block_pool() -> (Self, PoolId) {
        let world = Self::new();
        let pool = world.add_block_pool().await;
        let volume = world.add_volume("block", Some(pool));
        world.set_disks(&[volume]).await;
        (world, pool)
    }
}
