//! Shared-LUN pools: one LVM volume group on LUNs that all hosts use at once.
//!
//! | Logical volume | Contents |
//! |---|---|
//! | `<volume>` | Layer 0 of a volume, in qcow2. Its tags describe the volume |
//! | `<volume>.<n>` | An overlay, in qcow2 |
//! | `base-<image>` | The raw disk of an image, below its linked clones |
//! | `<vm>_state<epoch>` | A state volume, with ext4 |
//!
//! Stock `lvm` changes the metadata, on one host at a time, and activates nothing. Every host reads
//! the metadata by itself and maps the logical volumes that it needs, so only a change launches a
//! program. A layer is extended ahead of its writer. The tables of its image decide what a guest
//! reads, so the old data in a new extent never shows.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};

use api::ids::{HostId, PoolId, VolumeId};
use api::pools::{HostPaths, Lun, PoolStatus, SharedLun};
use hostd_state::records::encryption::KeyLabel;
use hostd_state::records::volumes::moves::MoveMark;

use self::cluster::{Cluster, Datastore};
use super::san::San;
use super::{
    Access, Chains, Definitions, DriverError, Fill, KEY_LABEL, Object, Ownership, PoolDriver,
    Result, StateVolumes,
};
use crate::convert::Converter;
use crate::convert_process::ConvertProcess;
use crate::{CopyPlan, Progress, VolumePlan};

mod allocation;
pub mod cluster;
#[cfg(test)]
mod compat;
mod definitions;
mod group;
mod image;
mod label;
mod layers;
mod lifecycle;
mod mapper;
mod maps;
mod metadata;
mod names;
mod removal;
mod sizes;
mod state_volumes;
mod turns;
mod upkeep;
mod volumes;

pub use names::datastore_name;

/// The status warns from this usage of the metadata area on.
const METADATA_WARNING_PERCENT: u64 = 80;

/// Locks are taken in the order: metadata ownership, `changing`, then `mapping` or `versions`.
struct Driver {
    this: Weak<Self>,
    pool: PoolId,
    /// Use [`Self::settings`], which can change.
    first_settings: SharedLun,
    owner: Arc<dyn Ownership>,
    cluster: Arc<dyn Cluster>,
    san: Arc<San>,
    converter: Arc<dyn Converter>,
    /// Held while the metadata is read.
    versions: Mutex<group::Versions>,
    /// Held while the metadata is changed.
    changing: turns::Turns,
    /// Held while a device is changed, and until a new one is open.
    mapping: Mutex<()>,
    /// The logical volumes that this daemon is creating or removing.
    building: Mutex<BTreeSet<String>>,
    is_in_upkeep: AtomicBool,
}

/// Does not contact the storage.
pub(super) fn new(
    pool: PoolId,
    host: HostId,
    settings: SharedLun,
    owner: Arc<dyn Ownership>,
    cluster: Arc<dyn Cluster>,
) -> Arc<dyn PoolDriver> {
    let driver: Arc<Driver> = Arc::new_cyclic(|this| Driver {
        this: this.clone(),
        pool,
        san: lifecycle::new_san(pool, host, settings.clone(), cluster.clone()),
        first_settings: settings,
        owner,
        cluster,
        converter: Arc::new(ConvertProcess::appliance()),
        versions: Mutex::default(),
        changing: turns::Turns::default(),
        mapping: Mutex::default(),
        building: Mutex::default(),
        is_in_upkeep: AtomicBool::new(false),
    });
    driver
}

impl Driver {
    fn settings(&self) -> SharedLun {
        let current = self.cluster.settings();
        current.unwrap_or_else(|| self.first_settings.clone())
    }

    fn wwids(&self) -> Vec<String> {
        self.settings().luns
    }

    fn check_owner(&self, object: Object) -> Result<()> {
        match self.owner.owns(object) {
            true => Ok(()),
            false => Err(DriverError::NotOwner(object)),
        }
    }

    /// The size that the guest sees. The tag follows the replicated state with a delay.
    fn size_of(&self, volume: VolumeId) -> Result<u64> {
        let name = names::layer(volume, 0);
        let tagged = self.view_with(&name)?.group.lv(&name)?.number(names::SIZE);
        let recorded = self.cluster.volume(volume).map(|it| it.size_bytes);
        let unknown = || DriverError::Unusable(format!("logical volume `{name}` has no size tag"));
        tagged.max(recorded).ok_or_else(unknown)
    }

    /// Sets or removes a tag of a volume's layer 0.
    fn set_tag(&self, stored: VolumeId, key: &str, value: Option<String>) -> Result<()> {
        let name = names::layer(stored, 0);
        let wanted = Vec::from_iter(value.map(|it| names::tag(key, it)));
        let changes = |view: &group::View| -> Result<Vec<String>> {
            Ok(names::retag(&view.group.lv(&name)?.tags, &[key], &wanted))
        };
        if changes(&self.view_with(&name)?)?.is_empty() {
            return Ok(());
        }
        self.change(&mut |view| self.retag(view, &name, &changes(view)?))
    }

    /// Unmounts and unmaps everything, without reading or changing the metadata.
    fn drop_devices(&self) -> Result<()> {
        let mut result = Ok(());
        for object in self.attached() {
            if matches!(object, Object::VmState(..)) {
                result = result.and(self.unmount(object));
            }
        }
        result.and(self.unmap_all(&|_| true))
    }
}

impl PoolDriver for Driver {
    fn connect(&self, _founded: bool) -> Result<()> {
        self.san.connect()?;
        let view = self.view()?;
        self.san.join(&view.wwids(), false)?;
        // A base belongs to no object, so nothing else detaches it. Most are in use.
        let _ = self.unmap_all(&|name| name.starts_with(names::BASE_PREFIX));
        self.start_upkeep(&view);
        Ok(())
    }

    fn disconnect(&self) -> Result<()> {
        self.drop_devices()?;
        self.san.disconnect()
    }

    fn status(&self) -> Result<PoolStatus> {
        let (view, wwids) = (self.view()?, self.wwids());
        let reservations = self.san.fencing_problem().is_none();
        let mut luns = Vec::new();
        for (number, wwid) in (0..).zip(wwids) {
            if let Some(lun) = view.luns.iter().find(|it| it.wwid == wwid) {
                luns.push(Lun {
                    number,
                    wwid,
                    size_bytes: lun.size_bytes,
                    blank: false,
                    reservations,
                    volume: None,
                });
            }
        }
        // The area must hold two versions.
        let percent = view.group.text_bytes * 200 / view.area_bytes.max(1);
        let crowded = (percent >= METADATA_WARNING_PERCENT)
            .then(|| format!("the datastore's metadata area is {percent} % full"));
        let total_bytes = view.group.total_bytes();
        Ok(PoolStatus {
            total_bytes,
            used_bytes: total_bytes - view.group.free_bytes(),
            array_free_bytes: self.san.array_free_bytes(),
            metadata_percent: None,
            warning: self.san.warning().or(crowded),
            luns,
        })
    }

    fn list(&self) -> Result<Vec<Object>> {
        let view = self.view()?;
        let complete = view.group.lvs.iter().filter(|it| it.1.is_complete());
        Ok(complete.filter_map(|it| Object::parse(it.0)).collect())
    }

    fn create(&self, volume: VolumeId, size_bytes: u64, fill: Option<Fill<'_>>) -> Result<()> {
        match fill {
            Some(_) => Err(DriverError::Unsupported("raw volumes")),
            None => self.create_filled(volume, size_bytes, &|_, _| Ok(())),
        }
    }

    fn provision(&self, plan: &VolumePlan, fill: Fill<'_>, _: &Progress) -> Result<()> {
        match plan.from.and_then(|it| Some((it.image, it.linked?))) {
            Some(base) => self.create_linked(plan.volume, plan.size_bytes, base, fill),
            None => self.create(plan.volume, plan.size_bytes, plan.from.map(|_| fill)),
        }
    }

    fn clone_volume(&self, plan: &CopyPlan, progress: &Progress) -> Result<()> {
        self.create_copy(plan, progress)
    }

    fn size(&self, volume: VolumeId) -> Result<u64> {
        self.size_of(volume)
    }

    /// The VM's process grows the image, and the tags follow the replicated state.
    fn grow(&self, volume: VolumeId, _size_bytes: u64) -> Result<()> {
        self.view_with(&names::layer(volume, 0)).map(drop)
    }

    fn delete(&self, object: Object) -> Result<()> {
        if matches!(object, Object::VmState(..)) {
            self.unmount(object)?;
        }
        let view = self.view()?;
        let parts = self.removable_parts(&view, object);
        for name in &parts {
            self.check_released(name, view.group.lv(name)?)?;
            // The upkeep may be discarding a deleted layer.
            drop(self.wait_for_claim(name));
        }
        if !parts.is_empty() {
            self.destroy(&|view| {
                // Layer 0 goes last, so that the volume is listed until nothing else is left.
                let mut parts = self.removable_parts(view, object);
                parts.reverse();
                Ok(parts)
            })?;
        }
        self.unmap_all(&|name| names::object(name) == Some(object))
    }

    fn attach(&self, volume: VolumeId, access: Access) -> Result<File> {
        // Fencing is per host, and precedes any change of the owner.
        if access == Access::Exclusive {
            self.prepare_writing(volume)?;
        }
        let name = names::layer(volume, 0);
        self.lock(&self.view_with(&name)?, &name, access == Access::ReadOnly)
    }

    fn key_label(&self, stored: VolumeId) -> Result<Option<KeyLabel>> {
        let name = names::layer(stored, 0);
        let view = self.view_with(&name)?;
        view.group.lv(&name)?.key_label()
    }

    fn set_key_label(&self, stored: VolumeId, label: &KeyLabel) -> Result<()> {
        self.set_tag(stored, KEY_LABEL, Some(label.to_string()))
    }

    fn move_mark(&self, stored: VolumeId) -> Result<Option<MoveMark>> {
        let name = names::layer(stored, 0);
        Ok(self.view_with(&name)?.group.lv(&name)?.move_mark())
    }

    fn set_move_mark(&self, stored: VolumeId, mark: Option<&MoveMark>) -> Result<()> {
        self.set_tag(stored, names::MOVED, mark.map(MoveMark::to_string))
    }

    fn volume_usage(&self) -> Result<Vec<(VolumeId, u64)>> {
        let (view, mut usage) = (self.view()?, BTreeMap::new());
        for (name, lv) in &view.group.lvs {
            if let Some((volume, _)) = names::parse_layer(name) {
                *usage.entry(volume).or_insert(0) += lv.bytes;
            }
        }
        Ok(usage.into_iter().collect())
    }

    fn paths(&self) -> Option<HostPaths> {
        Some(self.san.paths())
    }

    fn attached(&self) -> Vec<Object> {
        let mapped = self.mapped();
        let objects: BTreeSet<_> = mapped.iter().filter_map(|it| names::object(it)).collect();
        objects.into_iter().collect()
    }

    /// Only the metadata says which volumes need a base, so each base counts for all of them.
    fn independent_devices(&self) -> Vec<(Object, PathBuf)> {
        let (attached, mut devices) = (self.attached(), Vec::new());
        for (name, device) in self.mapped_devices() {
            match name.starts_with(names::BASE_PREFIX) {
                true => devices.extend(attached.iter().map(|it| (*it, device.clone()))),
                false => devices.extend(names::object(&name).map(|it| (it, device))),
            }
        }
        devices
    }

    fn detach(&self, object: Object) -> Result<()> {
        match object {
            Object::VmState(..) => self.release_state(object),
            Object::Volume(_) => self.unmap_all(&|name| names::object(name) == Some(object)),
        }
    }

    fn chains(&self) -> Option<&dyn Chains> {
        Some(self)
    }

    fn definitions(&self) -> Option<&dyn Definitions> {
        Some(self)
    }

    fn state_volumes(&self) -> Option<&dyn StateVolumes> {
        Some(self)
    }

    fn datastore(&self) -> Option<&dyn Datastore> {
        Some(self)
    }
}
