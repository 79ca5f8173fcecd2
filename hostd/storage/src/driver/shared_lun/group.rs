//! Reads the volume group from the LUNs, and changes it with `lvm` as the metadata owner.

use std::fs::{self, File};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use hostd_sys::text;

use super::cluster::{Identity, Standing};
use super::label::{self, Label};
use super::metadata::Group;
use super::turns::Urgency;
use super::{Driver, names};
use crate::driver::san::Lun;
use crate::driver::{DriverError, Result, entries, program};
use crate::locked;

/// LVM activates nothing, and the appliance has no udev. The paths of a LUN are never passed to it.
const CONFIG: &str = "global/activation=0 global/notify_dbus=0 activation/udev_sync=0 \
    activation/udev_rules=0 activation/monitoring=0 log/report_command_log=0 backup/backup=0 \
    backup/archive=0 devices/obtain_device_list_from_udev=0 devices/hints=\"none\" \
    devices/multipath_component_detection=0 devices/md_component_detection=0";
/// Long enough for an owner that has failed to be fenced.
const OWNERSHIP_LIMIT: Duration = Duration::from_secs(40);
const READ_ATTEMPTS: u32 = 3;
const READ_PAUSE: Duration = Duration::from_millis(50);

/// The volume group at one moment.
pub(super) struct View {
    pub(super) group: Arc<Group>,
    /// The LUN of each physical volume.
    pub(super) luns: Vec<Lun>,
    /// The size of the smallest metadata area.
    pub(super) area_bytes: u64,
}

impl View {
    pub(super) fn wwids(&self) -> Vec<String> {
        self.luns.iter().map(|it| it.wwid.clone()).collect()
    }

    /// The name of a logical volume in the arguments of `lvm`.
    pub(super) fn qualified(&self, name: &str) -> String {
        format!("{}/{name}", self.group.name)
    }
}

/// Parsed metadata, by its checksum and length.
pub(super) type Versions = Vec<((u32, u64), Arc<Group>)>;

/// A physical volume, and its metadata if it has any.
type Reading = (Label, Option<Arc<Group>>);

/// Reads the text only if `known` lacks it.
fn read_lun(lun: &Lun, known: &mut Versions) -> Result<Option<Reading>> {
    let file = label::open(&lun.device)?;
    let Some(label) = Label::read(&file)? else {
        return Ok(None);
    };
    if label.text_bytes == 0 {
        return Ok(Some((label, None)));
    }
    let version = (label.checksum, label.text_bytes);
    if let Some((_, group)) = known.iter().find(|it| it.0 == version) {
        return Ok(Some((label, Some(group.clone()))));
    }
    let group = Arc::new(Group::parse(&label.text(&file)?)?);
    known.push((version, group.clone()));
    Ok(Some((label, Some(group))))
}

fn read_patiently(lun: &Lun, known: &mut Versions) -> Result<Option<Reading>> {
    let mut attempts = 1;
    loop {
        match read_lun(lun, known) {
            Err(DriverError::Io(error))
                if error.kind() == io::ErrorKind::InvalidData && attempts < READ_ATTEMPTS =>
            {
                attempts += 1;
                std::thread::sleep(READ_PAUSE);
            }
            Err(DriverError::Io(error)) => {
                let cause = format!("could not read LUN `{}`: {error}", lun.wwid);
                return Err(DriverError::Unreachable(cause));
            }
            other => return other,
        }
    }
}

impl Driver {
    pub(super) fn identity(&self) -> Result<Identity> {
        self.cluster.identity().ok_or(DriverError::Fenced)
    }

    /// This host's reservation key.
    pub(super) fn key(&self) -> Result<u64> {
        match self.cluster.standing() {
            Standing::Admitted(key) | Standing::Unconfirmed(key) => Ok(key),
            Standing::Excluded => Err(DriverError::Fenced),
        }
    }

    /// Whether a group with these tags is this cluster's.
    pub(super) fn is_ours(&self, tags: &[String]) -> bool {
        let user = names::value(tags, names::CLUSTER).and_then(|it| Identity::parse(&it));
        user.is_some() && user == self.cluster.identity()
    }

    /// The datastore on the pool's LUNs, whichever cluster uses it. Launches nothing.
    pub(super) fn read(&self) -> Result<View> {
        let mut known = locked(&self.versions);
        let mut found: Vec<(Lun, Label, Arc<Group>)> = Vec::new();
        // An interrupted `vgcreate` or `vgextend` leaves members whose metadata area stays empty.
        let mut empty: Vec<(Lun, Label)> = Vec::new();
        let mut failure: Option<DriverError> = None;
        // A LUN that is being added may be missing, or hold anything.
        for wwid in self.wwids() {
            let read = self.san.lun(&wwid).and_then(|lun| {
                let read = read_patiently(&lun, &mut known)?;
                Ok(read.map(|(label, group)| (lun, label, group)))
            });
            match read {
                Ok(Some((lun, label, Some(group)))) => found.push((lun, label, group)),
                Ok(Some((lun, label, None))) => empty.push((lun, label)),
                Ok(None) => {}
                Err(error) => failure = failure.or(Some(error)),
            }
        }
        known.retain(|it| found.iter().any(|found| Arc::ptr_eq(&found.2, &it.1)));
        drop(known);
        found.retain(|it| names::datastore_name(&it.2.tags).is_some());
        let id = found.first().map(|it| it.2.id.clone());
        found.retain(|it| Some(&it.2.id) == id.as_ref());
        // An interrupted change has reached only some LUNs. LVM also takes the newest version.
        let newest = found.iter().map(|it| &it.2).max_by_key(|it| it.sequence);
        let Some(group) = newest.cloned() else {
            let cause = "the LUNs hold no limiquantix datastore";
            return Err(failure.unwrap_or(DriverError::Unusable(cause.to_owned())));
        };
        let (mut luns, mut area_bytes) = (Vec::new(), u64::MAX);
        for pv in &group.pvs {
            let labels = found.iter().map(|it| (&it.0, &it.1));
            let labels = labels.chain(empty.iter().map(|it| (&it.0, &it.1)));
            let mut matching = labels.filter(|it| it.1.pv == pv.id);
            let (Some((lun, label)), None) = (matching.next(), matching.next()) else {
                return Err(failure.unwrap_or(DriverError::Unusable(format!(
                    "the datastore has {} LUNs, and not exactly one of the pool's LUNs is its \
                     physical volume {}",
                    group.pvs.len(),
                    pv.id.escape_debug()
                ))));
            };
            if pv.start_bytes < label.end_bytes() {
                let cause = format!("the extents of LUN `{}` overlap its metadata", lun.wwid);
                return Err(DriverError::Unusable(cause));
            }
            luns.push(lun.clone());
            area_bytes = area_bytes.min(label.area_bytes);
        }
        Ok(View {
            group,
            luns,
            area_bytes,
        })
    }

    /// The current metadata of a datastore that this cluster uses.
    pub(super) fn view(&self) -> Result<View> {
        let view = self.read()?;
        match self.is_ours(&view.group.tags) {
            true => Ok(view),
            false => Err(DriverError::OtherCluster),
        }
    }

    /// Catches up with the LUNs that other hosts have added or found grown.
    pub(super) fn prepare_luns(&self, view: &View) -> Result<()> {
        if !view.luns.iter().all(|it| self.san.has_joined(&it.wwid)) {
            self.san.join(&view.wwids(), false)?;
        }
        let mut pairs = view.group.pvs.iter().zip(&view.luns);
        if pairs.any(|(pv, lun)| lun.size_bytes < pv.end_bytes()) {
            self.san.rescan()?;
        }
        Ok(())
    }

    /// Runs `work` while no other thread or host changes the metadata. Must not be nested.
    pub(super) fn exclusively(&self, work: &mut dyn FnMut() -> Result<()>) -> Result<()> {
        self.in_turn(Urgency::Other, work)
    }

    fn in_turn(&self, urgency: Urgency, work: &mut dyn FnMut() -> Result<()>) -> Result<()> {
        let _owner = self.cluster.own_metadata(OWNERSHIP_LIMIT)?;
        let _changing = self.changing.wait(urgency);
        work()
    }

    /// Like [`Self::exclusively`], with the metadata as it is then.
    pub(super) fn change(&self, work: &mut dyn FnMut(&View) -> Result<()>) -> Result<()> {
        self.change_as(Urgency::Other, work)
    }

    pub(super) fn change_as(
        &self,
        urgency: Urgency,
        work: &mut dyn FnMut(&View) -> Result<()>,
    ) -> Result<()> {
        self.in_turn(urgency, &mut || {
            let view = self.view()?;
            self.prepare_luns(&view)?;
            work(&self.restore_missing(view)?)
        })
    }

    /// LVM marks a LUN that it cannot read during a change, and then refuses to allocate until the
    /// mark is removed. A view exists only if every LUN is readable.
    fn restore_missing(&self, view: View) -> Result<View> {
        let pairs = view.group.pvs.iter().zip(&view.luns);
        let marked = pairs.filter(|it| it.0.is_marked_missing);
        let marked: Vec<Lun> = marked.map(|it| it.1.clone()).collect();
        if marked.is_empty() {
            return Ok(view);
        }
        let (group, paths) = (&view.group.name, devices(&marked).join(" "));
        tracing::warn!(pool = %self.pool, %paths, "restoring LUNs that LVM has marked as missing");
        self.lvm(&view, &format!("vgextend --restoremissing {group} {paths}"))?;
        self.view()
    }

    /// Also identifies this pool's `lvm` processes.
    fn lock_folder(&self) -> String {
        format!("/run/lock/lvm-{}", self.pool)
    }

    /// Runs a command that sees only `luns`, within [`Self::exclusively`]. It has no time limit,
    /// because the writes of a killed process could still reach a LUN.
    pub(super) fn lvm_on(&self, luns: &[Lun], text_bytes: u64, line: &str) -> Result<()> {
        let devices = devices(luns).join(",");
        // LVM's cache must hold the old and the new metadata.
        let (folder, cache_kib) = (self.lock_folder(), 8192 + text_bytes / 256);
        let config =
            format!("{CONFIG} global/io_memory_size={cache_kib} global/locking_dir=\"{folder}\"");
        let common = ["--yes", "--config", &config, "--devices", &devices];
        let arguments: Vec<&str> = line.split_whitespace().chain(common).collect();
        tracing::debug!(pool = %self.pool, line, "running lvm");
        if let Err(error) = program::run("lvm", &arguments, Duration::MAX) {
            tracing::warn!(pool = %self.pool, line, %error, "lvm failed");
            self.key()?;
            // A fence or an outage is no reason to give an operation up.
            let mut known = Versions::new();
            for lun in luns {
                if let Err(away @ DriverError::Unreachable(_)) = read_patiently(lun, &mut known) {
                    return Err(away);
                }
            }
            if error.to_string().contains("exceeds maximum metadata size") {
                let cause = "the datastore's metadata area is full";
                return Err(DriverError::Full(cause.to_owned()));
            }
            return Err(error);
        }
        // LVM does not flush the write cache of the array.
        for lun in luns {
            File::open(&lun.device)?.sync_all()?;
        }
        Ok(())
    }

    pub(super) fn lvm(&self, view: &View, line: &str) -> Result<()> {
        self.lvm_on(&view.luns, view.group.text_bytes, line)
    }

    /// Applies the options of [`names::retag`] to a logical volume.
    pub(super) fn retag(&self, view: &View, name: &str, options: &[String]) -> Result<()> {
        if options.is_empty() {
            return Ok(());
        }
        let (options, name) = (options.join(" "), view.qualified(name));
        self.lvm(view, &format!("lvchange {options} {name}"))
    }

    /// Whether an `lvm` process of this pool exists, whichever daemon started it.
    pub(super) fn runs_lvm(&self) -> bool {
        let folder = self.lock_folder();
        entries("/proc").any(|process| {
            let status = text(process.join("stat"));
            if !status.contains(" (lvm) ") || status.contains(" (lvm) Z") {
                return false;
            }
            // A process that waits for its last writes while it exits has no command line.
            fs::read(process.join("cmdline")).is_ok_and(|line| {
                line.is_empty() || String::from_utf8_lossy(&line).contains(&folder)
            })
        })
    }
}

pub(super) fn devices(luns: &[Lun]) -> Vec<String> {
    let paths = luns.iter().map(|it| it.device.display().to_string());
    paths.collect()
}
