//! Simulated shared-LUN pools. No target is contacted and nothing is reserved: a LUN is a label in
//! a file, and the volumes are files. Admission and metadata ownership are the cluster's real ones.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use api::ids::{HostId, VolumeId};
use api::pools::{HostPaths, Lun, PathState, PoolPath, PoolStatus, SharedLun, VisibleLun};
use hostd::storage::driver::shared_lun::cluster::{
    Cluster, Datastore, RecoveredVolume, SetUp, Standing,
};
use hostd::storage::driver::{
    Access, Chains, Definitions, DriverError, Fill, Object, Ownership, PoolDriver, Result,
    StateVolumes,
};
use hostd::storage::file::FileVolumes;
use hostd::storage::{CopyPlan, Progress, VolumePlan};
use hostd_fake::OpenConverter;
use hostd_state::records::encryption::KeyLabel;
use hostd_state::records::volumes::moves::MoveMark;
use serde_json::{Value, json};

const LUN_BYTES: u64 = 1 << 40;
const OWNERSHIP_LIMIT: Duration = Duration::from_secs(50);
const LUNS: [&str; 4] = ["naa.5101", "naa.5102", VMFS_LUN, UNRESERVABLE_LUN];
const VMFS_LUN: &str = "naa.5103";
const UNRESERVABLE_LUN: &str = "naa.5104";

/// The labels of the LUNs, below the directory that all hosts share.
struct Labels(PathBuf);

impl Labels {
    fn below(exports: &Path) -> Self {
        Self(exports.join("luns"))
    }

    /// `null` unless the LUN belongs to a datastore.
    fn read(&self, wwid: &str) -> Value {
        let bytes = fs::read(self.0.join(wwid)).unwrap_or_default();
        serde_json::from_slice(&bytes).unwrap_or_default()
    }

    fn contents(&self, wwid: &str) -> Option<String> {
        match self.read(wwid)["name"].as_str() {
            Some(name) => Some(format!("limiquantix datastore {name}")),
            None => (wwid == VMFS_LUN).then(|| "VMFS".to_owned()),
        }
    }
}

/// Replaces a file in one step, because other hosts may be reading it.
fn replace(directory: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    let new = directory.join(format!("{}.new", uuid::Uuid::new_v4()));
    fs::write(&new, bytes)?;
    fs::rename(new, directory.join(name))
}

fn portals(settings: &SharedLun) -> Vec<String> {
    let iscsi = settings.iscsi.iter().flat_map(|it| {
        let further = it.portals.iter().flatten();
        std::iter::once(&it.portal).chain(further)
    });
    let nvme = settings.nvme_tcp.iter().flat_map(|it| &it.portals);
    iscsi.chain(nvme).cloned().collect()
}

/// Every transport shows the same LUNs.
pub(crate) fn scan(exports: &Path, settings: &SharedLun) -> Vec<VisibleLun> {
    let labels = Labels::below(exports);
    let lun = |wwid: &str| VisibleLun {
        wwid: wwid.to_owned(),
        size_bytes: LUN_BYTES,
        vendor: "Simulated LUN".to_owned(),
        paths: portals(settings).len().max(1) as u32,
        contents: labels.contents(wwid),
        pool: None,
    };
    LUNS.map(lun).into()
}

pub(crate) struct SimulatedDatastore {
    host: HostId,
    labels: Labels,
    /// Named after the first LUN, so that another pool can attach it.
    directory: PathBuf,
    /// The host's data directory, which has its images.
    data: PathBuf,
    files: FileVolumes,
    owner: Arc<dyn Ownership>,
    cluster: Arc<dyn Cluster>,
}

impl SimulatedDatastore {
    pub(crate) fn new(
        host: HostId,
        (exports, data): (&Path, PathBuf),
        settings: &SharedLun,
        owner: Arc<dyn Ownership>,
    ) -> Option<Self> {
        let directory = exports.join("datastores").join(settings.luns.first()?);
        let files = FileVolumes::open_shared(&directory, &data)
            .inspect_err(|error| tracing::error!(%error, "could not open a simulated datastore"))
            .ok()?;
        Some(Self {
            host,
            labels: Labels::below(exports),
            directory,
            data,
            files: files.with_converter(Arc::new(OpenConverter)),
            cluster: owner.cluster()?,
            owner,
        })
    }

    fn settings(&self) -> Result<SharedLun> {
        self.cluster.settings().ok_or(DriverError::Fenced)
    }

    fn label(&self) -> Result<Value> {
        Ok(self.labels.read(&self.settings()?.luns[0]))
    }

    fn is_ours(&self) -> Result<bool> {
        let identity = self.cluster.identity().ok_or(DriverError::Fenced)?;
        Ok(self.label()?["cluster"] == identity.to_string())
    }

    fn write_labels(&self, is_released: bool) -> Result<()> {
        let _owner = self.cluster.own_metadata(OWNERSHIP_LIMIT)?;
        let luns = self.settings()?.luns;
        let cluster = self.cluster.identity().filter(|_| !is_released);
        let cluster = cluster.map(|it| it.to_string());
        let label = json!({"name": self.cluster.name(), "cluster": cluster, "luns": luns});
        for wwid in &luns {
            replace(&self.labels.0, wwid, label.to_string().as_bytes())?;
        }
        Ok(())
    }

    /// Stands in for a volume's tags.
    fn record(&self, volume: VolumeId) -> Result<()> {
        let Some(label) = self.cluster.volume(volume) else {
            return Ok(());
        };
        let record = serde_json::to_vec(&RecoveredVolume {
            volume,
            name: label.name,
            size_bytes: label.size_bytes,
            chain: label.chain,
            last_layer: 0,
            base: label.base,
            is_incomplete: !self.owner.has_contents(volume),
            moved_to: None,
            key: None,
        })?;
        let (tags, name) = (self.directory.join("tags"), volume.to_string());
        let old = fs::read(tags.join(&name)).unwrap_or_default();
        let tagged = serde_json::from_slice(&old).map(|it: RecoveredVolume| it.chain);
        let hides_layer = tagged.unwrap_or_default().into_iter().any(|it| {
            !self.cluster.knows_layer(volume, it)
                && matches!(self.files.inspect_layer(volume, it), Ok(Some(_)))
        });
        if old != record && !hides_layer {
            replace(&tags, &name, &record)?;
        }
        Ok(())
    }

    fn volumes(&self) -> Result<Vec<VolumeId>> {
        let volume = |object| match object {
            Object::Volume(volume) => Some(volume),
            Object::VmState(..) => None,
        };
        let objects = PoolDriver::list(&self.files)?;
        Ok(objects.into_iter().filter_map(volume).collect())
    }

    fn recovered(&self) -> Result<Vec<RecoveredVolume>> {
        let (layers, mut found) = (self.files.list_layers()?, Vec::new());
        for id in self.volumes()? {
            let record = fs::read(self.directory.join("tags").join(id.to_string()))?;
            let mut volume: RecoveredVolume = serde_json::from_slice(&record)?;
            let numbers = || {
                layers
                    .iter()
                    .filter(|it| it.volume == id)
                    .map(|it| it.number)
            };
            (volume.chain).retain(|layer| *layer == 0 || numbers().any(|it| it == *layer));
            volume.last_layer = numbers().max().unwrap_or(0);
            volume.key = self.files.key_label(id)?;
            volume.moved_to = self.files.move_mark(id)?;
            found.push(volume);
        }
        Ok(found)
    }

    /// Creates a volume after the ownership that its allocation would need.
    fn allocate(&self, volume: VolumeId, create: &dyn Fn() -> Result<()>) -> Result<()> {
        drop(self.cluster.own_metadata(OWNERSHIP_LIMIT)?);
        self.record(volume)?;
        if let Some(label) = self.owner.key_label(volume) {
            self.files.set_key_label(volume, &label)?;
        }
        create()
    }
}

impl PoolDriver for SimulatedDatastore {
    fn connect(&self, _: bool) -> Result<()> {
        match self.cluster.standing() {
            Standing::Excluded => Err(DriverError::Fenced),
            _ if !self.is_ours()? => Err(DriverError::OtherCluster),
            _ => Ok(()),
        }
    }

    fn disconnect(&self) -> Result<()> {
        Ok(())
    }

    fn status(&self) -> Result<PoolStatus> {
        let lun = |(number, wwid): (u32, String)| Lun {
            number,
            reservations: wwid != UNRESERVABLE_LUN,
            wwid,
            size_bytes: LUN_BYTES,
            blank: false,
            volume: None,
        };
        let luns: Vec<_> = (0..).zip(self.settings()?.luns).map(lun).collect();
        let files = fs::read_dir(self.directory.join("volumes"))?.flatten();
        let files = files.flat_map(|it| it.metadata());
        Ok(PoolStatus {
            total_bytes: LUN_BYTES * luns.len() as u64,
            used_bytes: files
                .map(|it| std::os::unix::fs::MetadataExt::blocks(&it) * 512)
                .sum(),
            luns,
            ..PoolStatus::default()
        })
    }

    fn list(&self) -> Result<Vec<Object>> {
        let entries = fs::read_dir(&self.directory)?.flatten();
        let states = entries.filter_map(|it| Object::parse(it.file_name().to_str()?));
        let volumes = self.volumes()?;
        volumes.iter().try_for_each(|it| self.record(*it))?;
        Ok(states
            .chain(volumes.into_iter().map(Object::Volume))
            .collect())
    }

    fn create(&self, volume: VolumeId, size_bytes: u64, fill: Option<Fill<'_>>) -> Result<()> {
        self.allocate(volume, &|| {
            PoolDriver::create(&self.files, volume, size_bytes, fill)
        })
    }

    fn provision(&self, plan: &VolumePlan, fill: Fill<'_>, progress: &Progress) -> Result<()> {
        self.allocate(plan.volume, &|| self.files.provision(plan, fill, progress))
    }

    fn clone_volume(&self, plan: &CopyPlan, progress: &Progress) -> Result<()> {
        self.allocate(plan.volume, &|| self.files.clone_volume(plan, progress))
    }

    fn key_label(&self, stored: VolumeId) -> Result<Option<KeyLabel>> {
        self.files.key_label(stored)
    }

    fn set_key_label(&self, stored: VolumeId, label: &KeyLabel) -> Result<()> {
        self.files.set_key_label(stored, label)
    }

    fn move_mark(&self, stored: VolumeId) -> Result<Option<MoveMark>> {
        self.files.move_mark(stored)
    }

    fn set_move_mark(&self, stored: VolumeId, mark: Option<&MoveMark>) -> Result<()> {
        self.files.set_move_mark(stored, mark)
    }

    fn size(&self, volume: VolumeId) -> Result<u64> {
        PoolDriver::size(&self.files, volume)
    }

    fn grow(&self, volume: VolumeId, size_bytes: u64) -> Result<()> {
        PoolDriver::grow(&self.files, volume, size_bytes)
    }

    fn delete(&self, object: Object) -> Result<()> {
        let _owner = self.cluster.own_metadata(OWNERSHIP_LIMIT)?;
        let state = self.directory.join(object.to_string());
        match object {
            Object::Volume(volume) => {
                PoolDriver::delete(&self.files, object)?;
                let tags = self.directory.join("tags").join(volume.to_string());
                match tags.exists() {
                    true => Ok(fs::remove_file(tags)?),
                    false => Ok(()),
                }
            }
            Object::VmState(..) if state.exists() => Ok(fs::remove_dir_all(state)?),
            Object::VmState(..) => Ok(()),
        }
    }

    fn attach(&self, volume: VolumeId, access: Access) -> Result<File> {
        if access == Access::Exclusive && !self.owner.owns(Object::Volume(volume)) {
            return Err(DriverError::NotOwner(Object::Volume(volume)));
        }
        // Like the real tags, the record has the current chain before a guest writes.
        if self.owner.owns(Object::Volume(volume)) {
            self.record(volume)?;
        }
        // A lock on a real device stops only the processes of one host.
        let access = match access {
            Access::Exclusive => Access::Migrating,
            other => other,
        };
        PoolDriver::attach(&self.files, volume, access)
    }

    fn paths(&self) -> Option<HostPaths> {
        let path = |portal| PoolPath {
            portal,
            state: PathState::Active,
            cause: None,
        };
        let portals = portals(&self.cluster.settings()?);
        Some(HostPaths {
            host: self.host,
            paths: portals.into_iter().map(path).collect(),
            unprotected_luns: Vec::new(),
        })
    }

    fn definitions(&self) -> Option<&dyn Definitions> {
        self.files.definitions()
    }

    fn chains(&self) -> Option<&dyn Chains> {
        Some(&self.files)
    }

    fn state_volumes(&self) -> Option<&dyn StateVolumes> {
        Some(self)
    }

    fn datastore(&self) -> Option<&dyn Datastore> {
        Some(self)
    }
}

impl StateVolumes for SimulatedDatastore {
    fn mount_state_volume(&self, state: Object, _: u64) -> Result<PathBuf> {
        self.owner
            .owns(state)
            .then(|| self.directory.join(state.to_string()))
            .ok_or(DriverError::NotOwner(state))
    }
}

impl Datastore for SimulatedDatastore {
    fn tagged_volumes(&self) -> Result<Vec<RecoveredVolume>> {
        self.recovered()
    }

    fn check(&self, luns: &[String], erase: Option<&[String]>) -> Result<bool> {
        for wwid in luns {
            if !LUNS.contains(&wwid.as_str()) {
                let cause = format!("the host does not see LUN `{wwid}`");
                return Err(DriverError::Unusable(cause));
            }
            let needs_consent = erase.is_some_and(|it| !it.contains(wwid));
            if let Some(contents) = self.labels.contents(wwid).filter(|_| needs_consent) {
                let wwid = wwid.clone();
                return Err(DriverError::LunNeedsConsent { wwid, contents });
            }
        }
        Ok(!luns.iter().any(|it| it == UNRESERVABLE_LUN))
    }

    fn set_up(&self, how: SetUp) -> Result<Vec<RecoveredVolume>> {
        let label = self.label()?;
        match how {
            _ if self.is_ours()? => {}
            SetUp::Create => {
                fs::remove_dir_all(&self.directory)?;
                FileVolumes::open_shared(&self.directory, &self.data)?;
            }
            _ if label["luns"] != json!(self.settings()?.luns) => {
                let cause = "the LUNs are not those of one datastore, in their order";
                return Err(DriverError::Unusable(cause.to_owned()));
            }
            SetUp::Attach { take_over: false } if !label["cluster"].is_null() => {
                return Err(DriverError::OtherCluster);
            }
            SetUp::Attach { .. } | SetUp::Reclaim => {}
        }
        let volumes = self.recovered()?;
        self.write_labels(false)?;
        Ok(volumes)
    }

    fn add_luns(&self, _: &[String]) -> Result<()> {
        self.write_labels(false)
    }

    fn fence(&self, _: u64) -> Result<()> {
        Ok(())
    }

    fn leave(&self) -> Result<()> {
        Ok(())
    }

    fn is_quiet(&self) -> bool {
        true
    }

    fn release(&self) -> Result<()> {
        match self.is_ours()? {
            true => self.write_labels(true),
            false => Ok(()),
        }
    }
}
