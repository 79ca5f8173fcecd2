//! LVM thin pools: one volume group with one thin pool on whole disks.
//!
//! | Logical volume | Contents |
//! |---|---|
//! | `<volume>` | A complete volume |
//! | `<volume>.new` | A volume that is being filled |
//! | `<volume>.s<number>` | A snapshot |
//! | `<volume>.revert` | The replacement of a volume that is being reverted |
//!
//! When data space runs out, writes fail with `ENOSPC`, on which the VMM pauses the guest and
//! retries. Running out of metadata would abort a transaction and lose writes, so the driver admits
//! only as many volumes and snapshots as the metadata can map when all are fully written.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use api::ids::{PoolId, VolumeId};
use api::pools::{LvmThin, PoolStatus};
use hostd_state::records::encryption::KeyLabel;
use hostd_state::records::pools::DiskChange;
use hostd_state::transitions::pools::lvm::DiskProgress;
use hostd_sys::{Roots, engines, text};
use rustix::fs::OFlags;
use serde::Deserialize;
use serde_json::Value;

use super::disks::{self, Disk};
use super::dm_crypt::DiskKeys;
use super::{
    Access, DriverError, Fill, KEY_LABEL, MIB, NativeSnapshots, Object, Ownership, PoolDriver,
    Result, Snapshot, entries, file_name, parse_label, program,
};
use crate::file::open_locked;
use crate::locked;
use crate::{CopyPlan, Progress};

mod allocation;
mod disk_changes;
mod encryption;
mod mirror;

/// The appliance has neither udev nor dmeventd.
const CONFIG: &str = "activation/udev_sync=0 activation/udev_rules=0 activation/monitoring=0 \
    log/report_command_log=0 \
    devices { obtain_device_list_from_udev=0 } backup { backup=0 archive=0 }";
const POOL: &str = "pool";
/// A mapping takes 16 bytes in a B-tree whose nodes are at least a third full.
const METADATA_PER_CHUNK: u64 = 64;
const METADATA_PER_VOLUME: u64 = 16 << 10;
const METADATA_MIB_MAX: u64 = 16_000;
/// The part of each disk that is left to LVM's own metadata and any LUKS header.
const RESERVED_MIB: u64 = 24;

pub(super) struct Lvm {
    group: String,
    /// Use [`Self::disk_ids`] for the disks, which can change.
    settings: LvmThin,
    owner: Arc<dyn Ownership>,
    /// The disks as last read from the replicated state.
    disk_ids: Mutex<Vec<String>>,
    /// Held from checking the metadata budget until the change is made, and while disks change.
    admission: Mutex<()>,
    /// Held during a scan. True if a metadata snapshot may be left, also by an earlier daemon.
    has_metadata_snapshot: Mutex<bool>,
    /// Whether the last report showed a missing or failed disk.
    is_degraded: AtomicBool,
    /// When the mirror was last refreshed, and the pause before the next attempt.
    last_refresh: Mutex<Option<(Instant, Duration)>>,
    /// Why a change of disks can neither continue nor be undone.
    obstacle: Mutex<Option<String>>,
    /// Present if the disks are encrypted, which is decided when the host is installed.
    keys: Option<DiskKeys>,
    /// Why a disk did not unlock at the last attempt.
    unlock_failure: Mutex<Option<String>>,
}

/// A row of `lvs`.
#[derive(Debug, Default, Deserialize)]
struct Row {
    lv_name: String,
    lv_size: String,
    lv_metadata_size: String,
    chunk_size: String,
    data_percent: String,
    metadata_percent: String,
    lv_health_status: String,
    segtype: String,
    lv_attr: String,
    lv_tags: String,
    devices: String,
    sync_percent: String,
    vg_missing_pv_count: String,
    thin_id: String,
}

impl Row {
    /// The values of the [`KEY_LABEL`] tags.
    fn key_labels(&self) -> Vec<&str> {
        let tags = self.lv_tags.split(',').filter_map(|it| it.split_once('='));
        tags.filter(|it| it.0 == KEY_LABEL).map(|it| it.1).collect()
    }
}

/// `lvs` leaves the fields empty that do not apply.
fn number<T: std::str::FromStr + Default>(field: &str) -> T {
    field.trim().parse().unwrap_or_default()
}

fn find<'a>(rows: &'a [Row], name: &str) -> Result<&'a Row> {
    rows.iter()
        .find(|row| row.lv_name == name)
        .ok_or_else(|| DriverError::Unusable(format!("logical volume `{name}` is missing")))
}

/// The metadata that volumes of these sizes need when fully written, in a pool of `capacity` bytes.
fn metadata_needed(pool: &Row, capacity: u64, sizes: impl Iterator<Item = u64>) -> u64 {
    let chunk = number::<u64>(&pool.chunk_size).max(1);
    // The pool's own size accounts for the reference counts of its chunks.
    sizes
        .chain([capacity])
        .map(|size| size.min(capacity) / chunk * METADATA_PER_CHUNK + METADATA_PER_VOLUME)
        .sum()
}

/// Refuses unless the metadata suffices for all volumes, with `name` at the given size.
fn admit(rows: &[Row], name: &str, size_bytes: u64) -> Result<()> {
    mirror::check_complete(rows)?;
    let pool = find(rows, POOL)?;
    let others = rows
        .iter()
        .filter(|row| row.segtype == "thin" && row.lv_name != name);
    let sizes = others.map(|row| number(&row.lv_size)).chain([size_bytes]);
    let needed = metadata_needed(pool, number(&pool.lv_size), sizes);
    if needed > number::<u64>(&pool.lv_metadata_size) / 5 * 4 {
        return Err(DriverError::Full(
            "the pool's metadata space is fully reserved by its volumes and snapshots".to_owned(),
        ));
    }
    Ok(())
}

fn snapshot_name(volume: VolumeId, number: u32) -> String {
    format!("{volume}.s{number}")
}

/// Fails while the kernel uses the disk or one of its partitions.
fn open_exclusively(disk: &Disk) -> Result<File> {
    Ok(File::options()
        .read(true)
        .write(true)
        .custom_flags(OFlags::EXCL.bits() as i32)
        .open(&disk.block.path)?)
}

fn usable_mib(disk: &Disk) -> u64 {
    (disk.block.len / MIB).saturating_sub(RESERVED_MIB)
}

fn metadata_mib(total_mib: u64) -> u64 {
    (total_mib / 100).clamp(32, METADATA_MIB_MAX)
}

impl Lvm {
    pub(super) fn new(pool: PoolId, settings: LvmThin, owner: Arc<dyn Ownership>) -> Self {
        Self {
            group: format!("lqx_{}", pool.0.simple()),
            disk_ids: Mutex::new(settings.disks.clone()),
            settings,
            owner,
            admission: Mutex::default(),
            has_metadata_snapshot: Mutex::new(true),
            is_degraded: AtomicBool::default(),
            last_refresh: Mutex::default(),
            obstacle: Mutex::default(),
            keys: Some(DiskKeys::of_host()).filter(DiskKeys::encrypts),
            unlock_failure: Mutex::default(),
        }
    }

    /// The IDs of the pool's disks, including those that are being added.
    fn disk_ids(&self) -> Vec<String> {
        let current = self.owner.lvm_disks();
        let mut known = locked(&self.disk_ids);
        if let Some(current) = current {
            *known = current;
        }
        known.clone()
    }

    /// The pool's disks that are present.
    fn disks(&self) -> Vec<Disk> {
        let (ids, mut disks) = (self.disk_ids(), disks::list(&Roots::default()));
        disks.retain(|disk| disk.id.as_ref().is_some_and(|id| ids.contains(id)));
        disks
    }

    fn missing_disk(&self) -> Option<String> {
        let present = self.disks();
        self.disk_ids()
            .into_iter()
            .find(|id| !present.iter().any(|disk| disk.id.as_ref() == Some(id)))
    }

    /// The space that disks of these sizes offer together.
    fn total_mib(&self, sizes: impl Iterator<Item = u64>) -> u64 {
        match self.settings.mirrored {
            true => sizes.min().unwrap_or(0),
            false => sizes.sum(),
        }
    }

    fn warning(&self, rows: &[Row]) -> Option<String> {
        if let Some(cause) = locked(&self.obstacle).as_ref() {
            return Some(format!("the change of disks cannot continue: {cause}"));
        }
        if let Some(id) = self.missing_disk().filter(|_| mirror::lacks_a_disk(rows)) {
            return Some(format!("disk `{id}` is missing"));
        }
        let failure = locked(&self.unlock_failure).clone();
        if failure.is_some() && mirror::lacks_a_disk(rows) {
            return failure;
        }
        let unhealthy = rows
            .iter()
            .find(|row| !matches!(row.lv_health_status.as_str(), "" | "out_of_data"));
        if let Some(row) = unhealthy {
            let Row {
                lv_health_status,
                lv_name,
                ..
            } = row;
            return Some(format!("LVM reports `{lv_health_status}` for {lv_name}"));
        }
        let percent = mirror::pool_sync_percent(rows)?;
        Some(format!("the mirror is synchronizing: {percent} %"))
    }

    /// Runs a command that sees only this pool's disks, and so no guest's data and no hung device
    /// of another pool. It has no time limit, because a killed command can leave devices suspended.
    fn lvm(&self, line: &str) -> Result<String> {
        let devices = self.paths().join(",");
        if devices.is_empty() {
            return Err(DriverError::Unreachable(
                "all disks of the pool are missing".to_owned(),
            ));
        }
        // In its `degraded` mode, LVM refuses a thin pool whose mirror has lost a disk.
        let mode = if self.settings.mirrored {
            "partial"
        } else {
            "complete"
        };
        let config = format!("{CONFIG} activation/activation_mode=\"{mode}\"");
        let arguments: Vec<_> = line
            .split(' ')
            .chain(["--yes", "--config", &config, "--devices", &devices])
            .collect();
        program::run("lvm", &arguments, Duration::MAX)
    }

    fn paths(&self) -> Vec<String> {
        self.disks()
            .iter()
            .filter(|disk| self.is_open(disk))
            .map(|disk| self.path(disk))
            .collect()
    }

    fn report(&self, kind: &str, options: &str) -> Result<Value> {
        let output = self.lvm(&format!(
            "{kind}s --reportformat json --units b --nosuffix {options}"
        ))?;
        Ok(serde_json::from_str::<Value>(&output)?["report"][0][kind].clone())
    }

    fn rows(&self) -> Result<Vec<Row>> {
        let fields = "lv_name,lv_size,lv_metadata_size,chunk_size,data_percent,metadata_percent,\
            lv_health_status,segtype,lv_attr,lv_tags,devices,sync_percent,vg_missing_pv_count,\
            thin_id";
        let report = self.report("lv", &format!("-a -o {fields} {}", self.group))?;
        let rows: Vec<Row> = serde_json::from_value(report)?;
        self.is_degraded
            .store(mirror::is_degraded(&rows), Ordering::Relaxed);
        Ok(rows)
    }

    /// The disks that belong to the volume group.
    fn members(&self) -> Result<Vec<Disk>> {
        let mut disks = self.disks();
        disks.retain(|disk| self.is_open(disk));
        if !disks.is_empty() {
            let report = self.report("pv", "-o pv_name,vg_name")?;
            let is_member = |disk: &Disk, row: &Value| {
                row["vg_name"] == self.group && row["pv_name"] == self.path(disk)
            };
            disks.retain(|disk| {
                report
                    .as_array()
                    .into_iter()
                    .flatten()
                    .any(|row| is_member(disk, row))
            });
        }
        Ok(disks)
    }

    /// The device of an active logical volume.
    fn device(&self, name: &str) -> Option<PathBuf> {
        let mapped = format!("{}-{}", self.group, name.replace('-', "--"));
        let found = entries("/sys/block").find(|it| text(it.join("dm/name")) == mapped)?;
        Some(Path::new("/dev").join(file_name(&found)))
    }

    fn activate(&self, name: &str) -> Result<PathBuf> {
        if let Some(device) = self.device(name) {
            return Ok(device);
        }
        self.lvm(&format!("lvchange -ay -K {}/{name}", self.group))?;
        self.device(name).ok_or_else(|| {
            DriverError::Unusable(format!("logical volume `{name}` did not become active"))
        })
    }

    fn disk(&self, id: &str) -> Result<Disk> {
        let mut present = self.disks().into_iter();
        let found = present.find(|it| it.id.as_deref() == Some(id));
        found.ok_or_else(|| DriverError::Unusable(format!("the host has no disk `{id}`")))
    }

    /// Opens a disk that is to join the pool, if it may be erased.
    fn claim(&self, id: &str, has_consent: bool) -> Result<(Disk, File)> {
        let is_left_over = self.is_left_over(&self.disk(id)?)?;
        // That check may have closed the mapping that made the disk unusable.
        let disk = self.disk(id)?;
        if let Some(cause) = &disk.unusable {
            return Err(DriverError::Unusable(format!(
                "disk `{id}` cannot be used: {cause}"
            )));
        }
        let device = open_exclusively(&disk)?;
        if !has_consent && !is_left_over && !disks::is_blank(&device)? {
            return Err(DriverError::NeedsConsent(id.to_owned()));
        }
        Ok((disk, device))
    }

    /// Erases a claimed disk, and makes it available to LVM.
    fn prepare(&self, disk: &Disk, device: File) -> Result<()> {
        disks::wipe(&device)?;
        hostd_sys::blocks::reread_partitions(&device)?;
        drop(device);
        self.encrypt(disk)
    }

    /// Makes a disk blank that LVM no longer uses.
    fn wipe(&self, disk: &Disk) -> Result<()> {
        self.close(disk)?;
        Ok(disks::wipe(&open_exclusively(disk)?)?)
    }

    fn create_group(&self) -> Result<()> {
        if let Some(id) = self.missing_disk() {
            return Err(DriverError::Unusable(format!(
                "the host has no disk `{id}`"
            )));
        }
        disks::check_same_sector_size(&self.disks())?;
        let mut checked = Vec::new();
        for id in self.disks().into_iter().filter_map(|disk| disk.id) {
            checked.push(self.claim(&id, self.settings.erase.contains(&id))?);
        }
        for (disk, device) in checked {
            self.prepare(&disk, device)?;
        }
        self.lvm(&format!(
            "vgcreate -s 1m --metadatasize 16m {} {}",
            self.group,
            self.paths().join(" ")
        ))
        .map(drop)
    }

    fn initialize(&self) -> Result<()> {
        let group = &self.group;
        if self.members()?.is_empty() {
            self.create_group()?;
        } else if find(&self.rows()?, POOL).is_ok_and(|pool| pool.segtype == "thin-pool") {
            return Ok(());
        } else {
            // An earlier attempt was interrupted before the thin pool existed.
            self.lvm(&format!("lvremove -f {group}"))?;
        }
        let total = self.total_mib(self.disks().iter().map(usable_mib));
        let layout = match self.settings.mirrored {
            true => "--type raid1 -m 1",
            false => "--type linear",
        };
        let metadata = metadata_mib(total);
        // `lvconvert` allocates a spare of the metadata's size, for repairs.
        let data = total.saturating_sub(2 * metadata);
        let chunk_kib = if total > 2 << 20 { 1024 } else { 256 };
        self.lvm(&format!(
            "lvcreate {layout} -L {metadata}m -n metadata {group}"
        ))?;
        self.lvm(&format!("lvcreate {layout} -L {data}m -n {POOL} {group}"))?;
        self.lvm(&format!("lvconvert --type thin-pool -Z y -c {chunk_kib}k --poolmetadata {group}/metadata {group}/{POOL}")).map(drop)
    }

    /// The option of `lvcreate` that labels an encrypted volume, with a leading space.
    fn key_option(&self, volume: VolumeId) -> String {
        let label = self.owner.key_label(volume);
        label.map_or_else(String::new, |it| format!(" --addtag={KEY_LABEL}={it}"))
    }

    /// Creates `name` as a thin snapshot of `origin`, unless it exists. It inherits no tags.
    fn fork(&self, origin: &str, name: &str, options: &str) -> Result<()> {
        let _admission = locked(&self.admission);
        let rows = self.rows()?;
        if find(&rows, name).is_ok() {
            return Ok(());
        }
        // A revert replaces a volume, and so needs no further metadata.
        admit(
            &rows,
            name.trim_end_matches(".revert"),
            number(&find(&rows, origin)?.lv_size),
        )?;
        self.lvm(&format!(
            "lvcreate{options} -s -n {name} {}/{origin}",
            self.group
        ))
        .map(drop)
    }

    /// Grows `name` to at least this size.
    fn extend(&self, name: &str, size_bytes: u64) -> Result<()> {
        let _admission = locked(&self.admission);
        let rows = self.rows()?;
        if number::<u64>(&find(&rows, name)?.lv_size) < size_bytes {
            admit(&rows, name, size_bytes)?;
            self.lvm(&format!("lvextend -L {size_bytes}b {}/{name}", self.group))?;
        }
        Ok(())
    }

    fn remove(&self, rows: &[Row], selected: impl Fn(&str) -> bool) -> Result<()> {
        let mut names = Vec::new();
        for row in rows.iter().filter(|row| selected(&row.lv_name)) {
            if let Some(device) = self.device(&row.lv_name) {
                open_locked(&device, false)?;
            }
            names.push(format!("{}/{}", self.group, row.lv_name));
        }
        if !names.is_empty() {
            self.lvm(&format!("lvremove -f {}", names.join(" ")))?;
        }
        Ok(())
    }
}

impl PoolDriver for Lvm {
    fn connect(&self, founded: bool) -> Result<()> {
        if founded && self.device("pool_tdata").is_some() {
            if let Ok(mut is_left) = self.has_metadata_snapshot.try_lock()
                && *is_left
            {
                *is_left = self.release_metadata_snapshot().is_err();
            }
            // A pool that cannot be healed still works. If it is busy, the next probe tries again.
            if self.is_degraded.load(Ordering::Relaxed)
                && let Ok(_admission) = self.admission.try_lock()
                && let Err(error) = self.heal()
            {
                tracing::warn!(%error, "could not return a disk to its pool");
            }
            if self.keys.is_some()
                && let Ok(_admission) = self.admission.try_lock()
            {
                self.close_unused(&self.disks());
            }
            return Ok(());
        }
        engines::load_modules(&["dm-thin-pool", "dm-snapshot"])?;
        if self.settings.mirrored {
            engines::load_modules(&["dm-raid", "raid1"])?;
        }
        let unlocked = {
            let _admission = locked(&self.admission);
            self.unlock()
        };
        let unlock_error = match unlocked {
            Err(error) if !founded => return Err(error),
            other => other.err(),
        };
        if !founded {
            self.initialize()?;
            let (group, options) = (&self.group, "-o lv_when_full");
            if self.report("lv", &format!("{options} {group}/{POOL}"))?[0]["lv_when_full"]
                != "error"
            {
                self.lvm(&format!("lvchange --errorwhenfull y {group}/{POOL}"))?;
            }
        } else if let Err(error) = self.settle_missing_disks() {
            tracing::warn!(%error, "could not return a disk to its pool");
        }
        // A mirror starts although one of its disks did not unlock.
        let activated = self.activate(POOL).map(drop);
        activated.map_err(|error| unlock_error.unwrap_or(error))
    }

    fn disconnect(&self) -> Result<()> {
        if let Err(error) = self.unlock() {
            tracing::warn!(%error, "a disk of the deleted pool is not wiped");
        }
        let members = self.members()?;
        if members.is_empty() {
            self.close_unused(&[]);
            return Ok(());
        }
        // After a cluster recovery, the pool can hold volumes that the state does not know.
        let keep = !self.list()?.is_empty();
        self.lvm(&format!("vgchange -an {}", self.group))?;
        self.close_unused(&[]);
        if keep {
            tracing::warn!(
                group = self.group,
                "the deleted pool still has volumes; its disks are not wiped"
            );
            return Ok(());
        }
        members.iter().try_for_each(|disk| self.wipe(disk))
    }

    fn status(&self) -> Result<PoolStatus> {
        let rows = self.rows()?;
        let pool = find(&rows, POOL)?;
        let total_bytes: u64 = number(&pool.lv_size);
        Ok(PoolStatus {
            total_bytes,
            used_bytes: (total_bytes as f64 * number::<f64>(&pool.data_percent) / 100.0) as u64,
            metadata_percent: Some(number::<f64>(&pool.metadata_percent) as u8),
            warning: self.warning(&rows),
            ..PoolStatus::default()
        })
    }

    fn list(&self) -> Result<Vec<Object>> {
        Ok(self
            .rows()?
            .iter()
            .filter_map(|row| Object::parse(row.lv_name.trim_end_matches(".revert")))
            .collect())
    }

    fn create(&self, volume: VolumeId, size_bytes: u64, fill: Option<Fill<'_>>) -> Result<()> {
        let group = &self.group;
        let name = format!("{volume}{}", fill.map_or("", |_| ".new"));
        {
            let _admission = locked(&self.admission);
            let rows = self.rows()?;
            if find(&rows, &volume.to_string()).is_ok() {
                return Ok(());
            }
            self.remove(&rows, |it| it == name)?;
            admit(&rows, &name, size_bytes)?;
            let key = self.key_option(volume);
            self.lvm(&format!(
                "lvcreate{key} -W n -V {size_bytes}b -n {name} --thinpool {group}/{POOL}"
            ))?;
        }
        let Some(fill) = fill else { return Ok(()) };
        let device = open_locked(&self.activate(&name)?, false)?;
        let filled = fill(&device).and_then(|()| Ok(device.sync_all()?));
        drop(device);
        match filled {
            Ok(()) => self.lvm(&format!("lvrename {group} {name} {volume}"))?,
            Err(_) => self.lvm(&format!("lvremove -f {group}/{name}"))?,
        };
        filled
    }

    fn size(&self, volume: VolumeId) -> Result<u64> {
        Ok(number(&find(&self.rows()?, &volume.to_string())?.lv_size))
    }

    fn grow(&self, volume: VolumeId, size_bytes: u64) -> Result<()> {
        self.extend(&volume.to_string(), size_bytes)
    }

    fn allocated(&self, volume: VolumeId) -> Result<Option<Vec<Range<u64>>>> {
        self.scan(&volume.to_string()).map(Some)
    }

    /// LVM reports the usage of active volumes only.
    fn volume_usage(&self) -> Result<Vec<(VolumeId, u64)>> {
        let usage = |row: &Row| {
            let percent: f64 = row.data_percent.trim().parse().ok()?;
            let bytes = number::<f64>(&row.lv_size) * percent / 100.0;
            Some((row.lv_name.parse().ok()?, bytes as u64))
        };
        Ok(self.rows()?.iter().filter_map(usage).collect())
    }

    fn delete(&self, object: Object) -> Result<()> {
        self.remove(&self.rows()?, |name| name.starts_with(&object.to_string()))
    }

    fn attach(&self, volume: VolumeId, access: Access) -> Result<File> {
        Ok(open_locked(
            &self.activate(&volume.to_string())?,
            access == Access::ReadOnly,
        )?)
    }

    fn key_label(&self, stored: VolumeId) -> Result<Option<KeyLabel>> {
        let (rows, name) = (self.rows()?, stored.to_string());
        let row = find(&rows, &format!("{name}.revert")).or_else(|_| find(&rows, &name))?;
        parse_label(row.key_labels().pop())
    }

    fn set_key_label(&self, stored: VolumeId, label: &KeyLabel) -> Result<()> {
        let (rows, new) = (self.rows()?, label.to_string());
        let present = find(&rows, &stored.to_string())?.key_labels();
        if present == [new.as_str()] {
            return Ok(());
        }
        let mut line = format!("lvchange --addtag={KEY_LABEL}={new}");
        for old in present.into_iter().filter(|it| *it != new) {
            line += &format!(" --deltag={KEY_LABEL}={old}");
        }
        self.lvm(&format!("{line} {}/{stored}", self.group))
            .map(drop)
    }

    fn clone_volume(&self, plan: &CopyPlan, _: &Progress) -> Result<()> {
        let snapshot = plan.files.first().filter(|_| !plan.is_head);
        let origin = snapshot.map_or(plan.of.to_string(), |number| {
            snapshot_name(plan.of, *number)
        });
        let (rows, name) = (self.rows()?, plan.volume.to_string());
        let size: u64 = number(&find(&rows, &origin)?.lv_size);
        let key = self.key_option(plan.volume);
        if size >= plan.size_bytes || find(&rows, &name).is_ok() {
            return self.fork(&origin, &name, &key);
        }
        // The clone must not be listed before it has its full size.
        let new = format!("{name}.new");
        self.fork(&origin, &new, &key)?;
        self.extend(&new, plan.size_bytes)?;
        self.lvm(&format!("lvrename {} {new} {name}", self.group))
            .map(drop)
    }

    fn change_disks(&self, change: &DiskChange) -> Result<DiskProgress> {
        let result = self.advance(change);
        *locked(&self.obstacle) = result.as_ref().err().map(ToString::to_string);
        result
    }

    fn native_snapshots(&self) -> Option<&dyn NativeSnapshots> {
        Some(self)
    }
}

impl NativeSnapshots for Lvm {
    fn take_snapshot(&self, Snapshot { volume, number, .. }: Snapshot) -> Result<()> {
        self.fork(&volume.to_string(), &snapshot_name(volume, number), "")
    }

    fn has_snapshot(&self, Snapshot { volume, number, .. }: Snapshot) -> Result<bool> {
        Ok(find(&self.rows()?, &snapshot_name(volume, number)).is_ok())
    }

    fn revert_to_snapshot(&self, snapshot: Snapshot) -> Result<()> {
        let Snapshot { volume, number, .. } = snapshot;
        let (new, key) = (format!("{volume}.revert"), self.key_option(volume));
        self.fork(&snapshot_name(volume, number), &new, &key)?;
        let rows = self.rows()?;
        // A degraded pool would allow the removal, and then refuse the rename.
        mirror::check_complete(&rows)?;
        self.remove(&rows, |name| name == volume.to_string())?;
        self.lvm(&format!("lvrename {} {volume}.revert {volume}", self.group))?;
        self.extend(&volume.to_string(), snapshot.size_bytes)
    }

    fn remove_snapshot(&self, Snapshot { volume, number, .. }: Snapshot) -> Result<()> {
        self.remove(&self.rows()?, |name| name == snapshot_name(volume, number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::driver::tests::Nothing;

    #[test]
    fn admission_stops_before_the_metadata_could_fill() {
        let size = 100_u64 << 30;
        let row = |name: &str, segtype: &str| Row {
            lv_name: name.to_owned(),
            segtype: segtype.to_owned(),
            lv_size: size.to_string(),
            lv_metadata_size: (size / 100).to_string(),
            chunk_size: "262144".to_owned(),
            ..Row::default()
        };
        let mut rows = vec![row(POOL, "thin-pool")];
        while admit(&rows, "next", size).is_ok() {
            rows.push(row(&rows.len().to_string(), "thin"));
        }
        assert_eq!(rows.len() - 1, 31);
        assert!(
            admit(&rows, "1", size).is_ok(),
            "a revert is still possible"
        );
        assert!(admit(&rows, "small", MIB).is_ok());
        rows[0].vg_missing_pv_count = "1".to_owned();
        let refusal = admit(&rows, "small", MIB);
        assert!(matches!(refusal, Err(DriverError::Degraded(_))));
    }

    /// Existing pools have these names on their disks.
    #[test]
    fn released_names_of_groups_and_volumes_are_kept() {
        const ID: &str = "01234567-89ab-7def-8123-456789abcdef";
        let settings = serde_json::from_str(r#"{"host": "one", "disks": []}"#).unwrap();
        let lvm = Lvm::new(ID.parse().unwrap(), settings, Arc::new(Nothing));
        assert_eq!(lvm.group, "lqx_0123456789ab7def8123456789abcdef");
        assert_eq!(POOL, "pool");
        let volume = ID.parse().unwrap();
        assert_eq!(Object::parse(ID), Some(Object::Volume(volume)));
        assert_eq!(snapshot_name(volume, 2), format!("{ID}.s2"));
    }
}
