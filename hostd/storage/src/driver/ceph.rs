//! Ceph RBD pools and replicated pools: the `rbd` program manages images, and the kernel client
//! carries their data.
//!
//! An image is named `lqx-<pool>-<object>`, with `.<host>` appended while that host fills it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use api::ids::{HostId, PoolId, VolumeId};
use api::pools::{CephRbd, PoolStatus};
use hostd_state::records::encryption::KeyLabel;
use hostd_state::records::volumes::moves::MoveMark;
use serde_json::{Value, json};

use super::program::{self, QUICK, allow};
use super::{
    Access, Definitions, DriverError, Fill, KEY_LABEL, MIB, NativeSnapshots, Object, Ownership,
    PoolDriver, Result, Snapshot, StateVolumes, parse_label,
};
use crate::file::open_locked;
use crate::locked;
use crate::{CopyPlan, Progress};

mod allocation;
mod batches;
pub(crate) mod client;
mod connection;
mod definitions;
mod errors;
pub(crate) mod incomplete;
mod mapping;
mod queries;
mod revert;
mod watchers;
mod writers;

use connection::Connection;

// Ceph's programs exit with an errno.
const ENOENT: i32 = 2;
const EEXIST: i32 = 17;
const ETIMEDOUT: i32 = 110;
/// `rbd` ends by itself when a request times out, so this limit only has to catch a stuck program.
/// A tight limit would kill every attempt on an overloaded host.
const COMMAND_LIMIT: Duration = Duration::from_secs(120);
/// The kernel maps at most 16 ancestors, so deeper clones are flattened.
const CLONE_DEPTH_MAX: u32 = 8;
const DEPTH_KEY: &str = "lqx.depth";

pub(super) struct Ceph {
    host: HostId,
    /// Whether this cluster runs the Ceph cluster itself.
    is_replicated: bool,
    /// The settings of an external cluster, for an owner that supplies none.
    initial: Option<CephRbd>,
    owner: Arc<dyn Ownership>,
    prefix: String,
    /// The configuration file, which contains the key.
    config: String,
    /// What that file was written from.
    connection: Mutex<Option<Arc<Connection>>>,
    /// Serves the [`queries`].
    client: Mutex<Option<client::Client>>,
    batches: batches::Batches,
    /// Serves the batches while `client` is in use.
    batch_client: Mutex<Option<client::Client>>,
    /// The volumes that had a marker image in the last listing.
    marked: Mutex<Vec<VolumeId>>,
}

impl Ceph {
    /// `external` is `None` for a replicated pool.
    pub(super) fn new(
        pool: PoolId,
        host: HostId,
        external: Option<CephRbd>,
        owner: Arc<dyn Ownership>,
    ) -> Self {
        Self {
            host,
            is_replicated: external.is_none(),
            initial: external,
            owner,
            prefix: format!("lqx-{}-", pool.0.simple()),
            config: format!("/run/lqx/ceph/{pool}.conf"),
            connection: Mutex::default(),
            client: Mutex::default(),
            batches: batches::Batches::default(),
            batch_client: Mutex::default(),
            marked: Mutex::default(),
        }
    }

    fn settings(&self) -> Result<CephRbd> {
        let settings = self.owner.ceph_settings().or_else(|| self.initial.clone());
        settings
            .filter(|it| !it.monitors.is_empty())
            .ok_or_else(Self::not_ready)
    }

    /// The connection with the pool's current settings.
    fn connection(&self) -> Result<Arc<Connection>> {
        let settings = self.settings()?;
        let known = locked(&self.connection).clone();
        match known.filter(|it| it.settings == settings) {
            Some(connection) => Ok(connection),
            None => self.configure(settings),
        }
    }

    /// Resolves the monitors and writes the configuration file.
    fn configure(&self, settings: CephRbd) -> Result<Arc<Connection>> {
        let previous = locked(&self.connection).clone();
        let new = Arc::new(Connection::resolve(settings, previous.as_deref())?);
        let mut current = locked(&self.connection);
        program::write_private(Path::new(&self.config), &new.config())?;
        *current = Some(new.clone());
        Ok(new)
    }

    fn image(&self, object: Object) -> String {
        format!("{}{object}", self.prefix)
    }

    /// The object that an image holds, or will hold once it is complete.
    fn object_of(&self, image: &str) -> Option<Object> {
        Object::parse(image.strip_prefix(&self.prefix)?.split('.').next()?)
    }

    fn snapshot_name(&self, volume: VolumeId, number: u32) -> String {
        format!("{}{volume}@s{number}", self.prefix)
    }

    fn rbd_within(&self, limit: Duration, line: &str) -> Result<String> {
        let connection = self.connection()?;
        let output = program::run_bound("rbd", &connection.arguments(&self.config, line), limit);
        // A full pool delays only writes, and listing is how an outage is noticed.
        if matches!(
            output,
            Err(DriverError::Program {
                status: ETIMEDOUT,
                ..
            })
        ) && !line.starts_with("ls ")
        {
            self.check_not_full()?;
        }
        output.map_err(|error| self.explain(&connection, error))
    }

    fn rbd(&self, line: &str) -> Result<String> {
        self.rbd_within(COMMAND_LIMIT, line)
    }

    /// For commands that visit every object of an image. Each request still has a timeout.
    fn rbd_long(&self, line: &str) -> Result<String> {
        self.rbd_within(Duration::MAX, &format!("{line} --no-progress"))
    }

    fn mon_command(&self, command: &Value) -> Result<String> {
        self.query_in_batch("mon", &command.to_string())
    }

    fn images(&self) -> Result<Vec<String>> {
        match self.rbd_within(QUICK, "ls --format json") {
            Err(DriverError::Program { status: ENOENT, .. }) => {
                Err(self.missing(&*self.connection()?))
            }
            output => Ok(serde_json::from_str(&output?)?),
        }
    }

    fn metadata(&self, image: &str) -> Result<BTreeMap<String, String>> {
        match self
            .rbd(&format!("image-meta list --format json {image}"))?
            .trim()
        {
            "" => Ok(BTreeMap::new()),
            output => Ok(serde_json::from_str(output)?),
        }
    }

    /// Clones inherit the label, as they do all image metadata.
    fn label_image(&self, image: &str, label: &KeyLabel) -> Result<()> {
        self.rbd(&format!("image-meta set {image} {KEY_LABEL} {label}"))
            .map(drop)
    }

    fn remove(&self, image: &str) -> Result<()> {
        self.unmap(image)?;
        allow(ENOENT, self.rbd_long(&format!("snap purge {image}")))?;
        allow(ENOENT, self.rbd_long(&format!("rm {image}")))
    }

    /// Builds an image under a temporary name, unless the image exists.
    fn build(&self, object: Object, steps: impl FnOnce(&str) -> Result<()>) -> Result<()> {
        let (image, existing) = (self.image(object), self.images()?);
        if existing.contains(&image) {
            return Ok(());
        }
        let temporary = format!("{image}.{}", &self.host.to_string()[28..]);
        if existing.contains(&temporary) {
            self.remove(&temporary)?;
        }
        let built = steps(&temporary)
            .and_then(|()| self.unmap(&temporary))
            .and_then(|()| self.rbd(&format!("rename {temporary} {image}")));
        if built.is_err() {
            self.remove(&temporary)?;
        }
        allow(EEXIST, built)
    }

    fn create_image(&self, image: &str, size_bytes: u64) -> Result<String> {
        self.rbd(&format!("create -s {}M {image}", size_bytes.div_ceil(MIB)))
    }

    fn image_size(&self, image: &str) -> Result<u64> {
        let info: Value = serde_json::from_str(&self.rbd(&format!("info --format json {image}"))?)?;
        Ok(serde_json::from_value(info["size"].clone())?)
    }

    /// Grows an image to at least this size.
    fn extend(&self, image: &str, size_bytes: u64) -> Result<()> {
        if self.image_size(image)? < size_bytes {
            self.rbd_long(&format!("resize -s {}M {image}", size_bytes.div_ceil(MIB)))?;
        }
        Ok(())
    }

    fn check_owner(&self, object: Object) -> Result<()> {
        self.owner
            .owns(object)
            .then_some(())
            .ok_or(DriverError::NotOwner(object))
    }
}

impl PoolDriver for Ceph {
    fn connect(&self, founded: bool) -> Result<()> {
        let connection = self.configure(self.settings()?)?;
        // Nothing else would notice a wrong name before the first volume is created.
        if !founded && let Some(pool) = &connection.settings.data_pool {
            let output = self.mon_command(&json!({"prefix": "osd pool ls", "format": "json"}))?;
            if !serde_json::from_str::<Vec<String>>(&output)?.contains(pool) {
                let cause = format!("the Ceph cluster has no data pool `{pool}`");
                return Err(DriverError::Unusable(cause));
            }
        }
        if !founded && !self.is_replicated {
            self.check_unwatched()?;
        }
        Ok(())
    }

    fn disconnect(&self) -> Result<()> {
        self.attached()
            .into_iter()
            .try_for_each(|object| self.release(object))?;
        *locked(&self.batch_client) = None;
        *locked(&self.client) = None;
        *locked(&self.connection) = None;
        match fs::remove_file(&self.config) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
            _ => Ok(()),
        }
    }

    fn status(&self) -> Result<PoolStatus> {
        let df = json!({"prefix": "df", "detail": "detail", "format": "json"}).to_string();
        let report = self.query("mon", &df)?;
        let copies = self
            .is_replicated
            .then_some(api::pools::replicated::COPIES as u64);
        Ok(capacity(
            &serde_json::from_str(&report)?,
            &self.settings()?,
            copies,
        ))
    }

    fn list(&self) -> Result<Vec<Object>> {
        let images = self.query_images()?;
        self.note_markers(&images);
        Ok(images
            .iter()
            .filter_map(|name| Object::parse(name.strip_prefix(&self.prefix)?))
            .collect())
    }

    fn list_all(&self) -> Result<Vec<Object>> {
        let images = self.query_images()?;
        Ok(images.iter().filter_map(|it| self.object_of(it)).collect())
    }

    fn create(&self, volume: VolumeId, size_bytes: u64, fill: Option<Fill<'_>>) -> Result<()> {
        self.create_marked(volume, size_bytes, fill, None)
    }

    fn create_marked(
        &self,
        volume: VolumeId,
        size_bytes: u64,
        fill: Option<Fill<'_>>,
        mark: Option<&MoveMark>,
    ) -> Result<()> {
        self.build(Object::Volume(volume), |image| {
            self.create_image(image, size_bytes)?;
            if let Some(label) = self.owner.key_label(volume) {
                self.label_image(image, &label)?;
            }
            if let Some(mark) = mark {
                let key = moved_key(volume);
                self.rbd(&format!("image-meta set {image} {key} {mark}"))?;
            }
            if let Some(marker) = self.wanted_marker(volume) {
                allow(EEXIST, self.create_image(&marker, MIB))?;
            }
            let Some(fill) = fill else { return Ok(()) };
            let device = open_locked(&self.map(image, false)?.device(), false)?;
            fill(&device)?;
            Ok(device.sync_all()?)
        })
    }

    fn size(&self, volume: VolumeId) -> Result<u64> {
        self.image_size(&self.image(Object::Volume(volume)))
    }

    fn grow(&self, volume: VolumeId, size_bytes: u64) -> Result<()> {
        let image = self.image(Object::Volume(volume));
        self.extend(&image, size_bytes)?;
        self.refresh(&image)
    }

    fn delete(&self, object: Object) -> Result<()> {
        self.release(object)?;
        let image = self.image(object);
        let mut images = self.images()?;
        // A volume must not outlive its marker image, whose name sorts after its own.
        images.sort_unstable();
        images
            .iter()
            .filter(|name| name.split('.').next() == Some(&image))
            .try_for_each(|name| self.remove(name))?;
        // A full pool refuses this write, which must not fail the deletion that makes room.
        if let Object::Volume(volume) = object
            && images.contains(&self.definitions_image())
            && let Err(error) = self.write_definition(volume, None)
        {
            tracing::warn!(%volume, %error, "could not remove a deleted volume's definition");
        }
        Ok(())
    }

    fn attach(&self, volume: VolumeId, access: Access) -> Result<File> {
        Ok(open_locked(
            &self.acquire(Object::Volume(volume), access)?,
            access == Access::ReadOnly,
        )?)
    }

    fn key_label(&self, stored: VolumeId) -> Result<Option<KeyLabel>> {
        let metadata = self.metadata(&self.image(Object::Volume(stored)))?;
        parse_label(metadata.get(KEY_LABEL).map(String::as_str))
    }

    fn set_key_label(&self, stored: VolumeId, label: &KeyLabel) -> Result<()> {
        self.label_image(&self.image(Object::Volume(stored)), label)
    }

    fn move_mark(&self, stored: VolumeId) -> Result<Option<MoveMark>> {
        let metadata = self.metadata(&self.image(Object::Volume(stored)))?;
        Ok(metadata
            .get(&moved_key(stored))
            .map(|it| MoveMark::read(it)))
    }

    fn set_move_mark(&self, stored: VolumeId, mark: Option<&MoveMark>) -> Result<()> {
        let (image, key) = (self.image(Object::Volume(stored)), moved_key(stored));
        match mark {
            Some(mark) => self
                .rbd(&format!("image-meta set {image} {key} {mark}"))
                .map(drop),
            None => allow(
                ENOENT,
                self.rbd(&format!("image-meta remove {image} {key}")),
            ),
        }
    }

    fn allocated(&self, volume: VolumeId) -> Result<Option<Vec<Range<u64>>>> {
        self.scan(&self.image(Object::Volume(volume))).map(Some)
    }

    fn clone_volume(&self, plan: &CopyPlan, _: &Progress) -> Result<()> {
        let source = self.image(Object::Volume(plan.of));
        self.build(Object::Volume(plan.volume), |image| {
            if let Some(number) = plan.files.first().filter(|_| !plan.is_head) {
                self.rbd(&format!(
                    "clone {} {image}",
                    self.snapshot_name(plan.of, *number)
                ))?;
                self.extend(image, plan.size_bytes)?;
            } else {
                let snapshot = format!("{source}@{}", plan.volume);
                allow(EEXIST, self.rbd(&format!("snap create {snapshot}")))?;
                let cloned = self.rbd(&format!("clone {snapshot} {image}"));
                // Ceph keeps the snapshot in its trash until the clone is deleted.
                self.rbd_long(&format!("snap rm {snapshot}"))?;
                cloned?;
            }
            let inherited = self
                .metadata(image)?
                .get(DEPTH_KEY)
                .and_then(|it| it.parse().ok());
            let mut depth = inherited.unwrap_or(0_u32).saturating_add(1);
            if depth > CLONE_DEPTH_MAX {
                self.rbd_long(&format!("flatten {image}"))?;
                depth = 0;
            }
            self.rbd(&format!("image-meta set {image} {DEPTH_KEY} {depth}"))
                .map(drop)
        })
    }

    fn newly_complete(&self) -> Vec<VolumeId> {
        let mut volumes = locked(&self.marked).clone();
        volumes.retain(|volume| self.may_unmark(*volume));
        volumes
    }

    fn mark_complete(&self, volume: VolumeId) -> Result<()> {
        if !self.may_unmark(volume) {
            return Ok(());
        }
        let marker = incomplete::marker(&self.image(Object::Volume(volume)));
        allow(ENOENT, self.rbd_long(&format!("rm {marker}")))
    }

    fn attached(&self) -> Vec<Object> {
        let devices = self.independent_devices().into_iter();
        devices.map(|(object, _)| object).collect()
    }

    fn independent_devices(&self) -> Vec<(Object, PathBuf)> {
        let object = |image: &str| Object::parse(image.strip_prefix(&self.prefix)?);
        mapping::all()
            .filter_map(|it| Some((object(&it.image())?, it.device())))
            .collect()
    }

    fn detach(&self, object: Object) -> Result<()> {
        self.release(object)?;
        allow(
            ENOENT,
            self.rbd(&format!(
                "image-meta remove {} {}",
                self.image(object),
                self.writer_key(object)
            )),
        )
    }

    fn native_snapshots(&self) -> Option<&dyn NativeSnapshots> {
        Some(self)
    }

    fn definitions(&self) -> Option<&dyn Definitions> {
        Some(self)
    }

    fn state_volumes(&self) -> Option<&dyn StateVolumes> {
        Some(self)
    }
}

/// The metadata entry of a [`MoveMark`]. It names the volume, because clones inherit metadata.
pub(crate) fn moved_key(stored: VolumeId) -> String {
    format!("lqx.moved.{stored}")
}

/// Finds the pool that holds the data in the output of `df detail`.
///
/// Ceph divides raw space by the number of copies that exist, so `stored` and `max_avail` grow
/// while a host is down. Where `copies` is known, the raw figures are divided by that instead.
fn capacity(report: &Value, settings: &CephRbd, copies: Option<u64>) -> PoolStatus {
    let name = settings.data_pool.as_deref().unwrap_or(&settings.pool);
    let mut pools = report["pools"].as_array().into_iter().flatten();
    let pool = pools.find(|it| it["name"] == name);
    // `df` omits a pool until a manager has reported on it.
    let bytes = |field: &str| pool.and_then(|it| it["stats"][field].as_u64()).unwrap_or(0);
    let (used_bytes, free) = match copies {
        Some(copies) => (bytes("stored_raw") / copies, bytes("avail_raw") / copies),
        None => (bytes("stored"), bytes("max_avail")),
    };
    PoolStatus {
        total_bytes: used_bytes.saturating_add(free),
        used_bytes,
        ..PoolStatus::default()
    }
}

impl NativeSnapshots for Ceph {
    fn take_snapshot(&self, Snapshot { volume, number, .. }: Snapshot) -> Result<()> {
        let name = self.snapshot_name(volume, number);
        allow(EEXIST, self.rbd(&format!("snap create {name}")))?;
        // `rbd` succeeds even if the mapping missed its notification. The mapping's writes would
        // then change the snapshot.
        self.refresh(&self.image(Object::Volume(volume)))
    }

    fn has_snapshot(&self, Snapshot { volume, number, .. }: Snapshot) -> Result<bool> {
        match self.image_size(&self.snapshot_name(volume, number)) {
            Err(DriverError::Program { status: ENOENT, .. }) => Ok(false),
            size => size.map(|_| true),
        }
    }

    fn revert_to_snapshot(&self, snapshot: Snapshot) -> Result<()> {
        let object = Object::Volume(snapshot.volume);
        let copied = self.copy_back(object, &format!("s{}", snapshot.number));
        copied.and(self.release(object))
    }

    fn remove_snapshot(&self, Snapshot { volume, number, .. }: Snapshot) -> Result<()> {
        allow(
            ENOENT,
            self.rbd_long(&format!("snap rm {}", self.snapshot_name(volume, number))),
        )
    }
}

impl StateVolumes for Ceph {
    fn mount_state_volume(&self, state: Object, size_bytes: u64) -> Result<PathBuf> {
        let path = self.mount(state, size_bytes)?;
        self.grow_state(state, size_bytes).map(|()| path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Supplies only the pool's settings.
    pub(super) struct Settings(Mutex<Option<CephRbd>>);

    impl Settings {
        pub(super) fn none() -> Arc<Self> {
            Arc::new(Self(Mutex::default()))
        }
    }

    impl Ownership for Settings {
        fn owns(&self, _: Object) -> bool {
            false
        }
        fn luns(&self) -> Vec<(hostd_state::records::pools::LunBinding, bool)> {
            Vec::new()
        }
        fn ceph_settings(&self) -> Option<CephRbd> {
            locked(&self.0).clone()
        }
    }

    #[test]
    fn the_next_call_uses_changed_monitors_and_keys() {
        let (folder, owner) = (tempfile::tempdir().unwrap(), Settings::none());
        let mut ceph = Ceph::new(PoolId::mint(), HostId::mint(), None, owner.clone());
        ceph.config = format!("{}/ceph.conf", folder.path().display());
        assert!(matches!(
            ceph.connect(false),
            Err(DriverError::Unreachable(_))
        ));
        for (monitor, key) in [("192.0.2.1", "FIRST"), ("192.0.2.2", "SECOND")] {
            let settings = json!({"monitors": [monitor], "pool": "a", "user": "b", "key": key});
            *locked(&owner.0) = serde_json::from_value(settings).unwrap();
            assert_eq!(ceph.connection().unwrap().key(), key);
            let config = fs::read_to_string(&ceph.config).unwrap();
            assert!(config.contains(&format!("= v2:{monitor}:3300\nkey = {key}\n")));
        }
    }

    #[test]
    fn the_capacity_is_that_of_the_data_pool() {
        let report = json!({"pools": [
            {"name": "vms", "stats": {"stored": 1, "max_avail": 10}},
            {"name": "bulk", "stats": {"stored": 200, "max_avail": 3000}},
        ]});
        for (data_pool, expected) in [(None, (1, 11)), (Some("bulk"), (200, 3200))] {
            let settings = CephRbd {
                pool: "vms".to_owned(),
                data_pool: data_pool.map(str::to_owned),
                ..CephRbd::default()
            };
            let status = capacity(&report, &settings, None);
            assert_eq!((status.used_bytes, status.total_bytes), expected);
        }
    }

    #[test]
    fn the_capacity_of_a_replicated_pool_does_not_grow_while_a_copy_is_missing() {
        let stats = json!({"stored": 150, "stored_raw": 300, "max_avail": 3000, "avail_raw": 6000});
        let settings = CephRbd {
            pool: "vms".to_owned(),
            ..CephRbd::default()
        };
        let report = json!({"pools": [{"name": "vms", "stats": stats}]});
        let status = capacity(&report, &settings, Some(3));
        assert_eq!((status.used_bytes, status.total_bytes), (100, 2100));
    }

    /// Existing pools have these names, and hosts of older versions fence by these keys.
    #[test]
    fn released_names_of_images_and_metadata_are_kept() {
        const POOL: &str = "00000000-0000-7000-8000-000000000001";
        const HOST: &str = "00000000-0000-7000-8000-000000000002";
        const ID: &str = "00000000-0000-7000-8000-000000000003";
        let settings = r#"{"monitors": [], "pool": "vms", "user": "lqx"}"#;
        let ceph = Ceph::new(
            POOL.parse().unwrap(),
            HOST.parse().unwrap(),
            serde_json::from_str(settings).unwrap(),
            Settings::none(),
        );
        let image = format!("lqx-00000000000070008000000000000001-{ID}");
        let volume = ID.parse().unwrap();
        assert_eq!(ceph.image(Object::Volume(volume)), image);
        let unfinished = ceph.object_of(&format!("{image}.0123abcd"));
        assert_eq!(unfinished, Some(Object::Volume(volume)));
        assert_eq!(ceph.snapshot_name(volume, 2), format!("{image}@s2"));
        let state = Object::VmState(ID.parse().unwrap(), 4);
        assert_eq!(ceph.image(state), format!("{image}_state4"));
        let writer = ceph.writer_key(Object::Volume(volume));
        assert_eq!(writer, format!("lqx.writer.{ID}.{HOST}"));
        assert_eq!(DEPTH_KEY, "lqx.depth");
    }
}
