//! Creates, attaches, extends and releases a datastore, and fences its hosts.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::Arc;

use api::ids::{HostId, PoolId};
use api::pools::SharedLun;
use api::units::Bytes;

use super::cluster::{Cluster, Datastore, Identity, RecoveredVolume, SetUp, Standing};
use super::group::{View, devices};
use super::{Driver, image, names, sizes};
use crate::driver::san::{Contents, Lun, Membership, San, VolumeGroup};
use crate::driver::{DriverError, Object, Result, disks};

struct Member(Arc<dyn Cluster>);

impl Membership for Member {
    fn settings(&self) -> Option<SharedLun> {
        self.0.settings()
    }

    fn standing(&self) -> Standing {
        self.0.standing()
    }

    fn may_write(&self, key: u64) -> bool {
        self.0.may_write(key)
    }

    fn is_foreign(&self, group: &VolumeGroup) -> bool {
        let user = names::value(&group.tags, names::CLUSTER);
        user.is_some() && user != self.0.identity().map(|it| it.to_string())
    }
}

pub(super) fn new_san(
    pool: PoolId,
    host: HostId,
    settings: SharedLun,
    cluster: Arc<dyn Cluster>,
) -> Arc<San> {
    San::new(pool, host, settings, Arc::new(Member(cluster)))
}

fn wipe(lun: &Lun) -> Result<()> {
    let device = File::options().read(true).write(true).open(&lun.device)?;
    Ok(disks::wipe(&device)?)
}

/// The options of `vgcreate` and `vgextend` for new physical volumes.
fn layout(luns: &[Lun], text_bytes: u64) -> String {
    let largest = luns.iter().map(|it| it.size_bytes).max().unwrap_or(0);
    // The label precedes the area, which then ends at the next MiB.
    let area_mib = sizes::metadata_mib(largest, text_bytes) - 1;
    format!("--metadatasize {area_mib}m --dataalignment 1m")
}

impl Driver {
    fn luns(&self, wwids: &[String]) -> Result<Vec<Lun>> {
        wwids.iter().map(|it| self.san.lun(it)).collect()
    }

    fn check_erasable(&self, wwid: &str, erase: &[String]) -> Result<()> {
        let contents = self.san.contents(wwid)?;
        let has_consent = erase.iter().any(|it| it == wwid);
        let mut description = contents.to_string();
        if let Contents::Lvm(Some(group)) = &contents {
            if self.is_ours(&group.tags) {
                return Ok(());
            }
            // Consent does not stop the hosts that use it.
            if has_consent && names::value(&group.tags, names::CLUSTER).is_some() {
                return Err(DriverError::OtherCluster);
            }
            if let Some(name) = names::datastore_name(&group.tags) {
                description = format!("limiquantix datastore {name}");
            }
        }
        if contents == Contents::Blank || has_consent {
            return Ok(());
        }
        Err(DriverError::LunNeedsConsent {
            wwid: wwid.to_owned(),
            contents: description,
        })
    }

    /// The tags that give the group to this cluster.
    fn own_tags(&self) -> Result<[String; 2]> {
        let name = self.cluster.name().ok_or(DriverError::Fenced)?;
        Ok([
            names::tag(names::CLUSTER, self.identity()?),
            names::tag(names::DATASTORE, name),
        ])
    }

    fn create_group(&self) -> Result<()> {
        let settings = self.settings();
        let wwids = &settings.luns;
        let luns = self.luns(wwids)?;
        match self.view() {
            Ok(_) => return self.san.join(wwids, false),
            Err(_) => (wwids.iter()).try_for_each(|it| self.check_erasable(it, &settings.erase))?,
        }
        let line = format!(
            "vgcreate --physicalextentsize {}m {} --setautoactivation n --addtag={} lqx_san_{} {}",
            sizes::EXTENT_MIB,
            layout(&luns, 0),
            self.own_tags()?.join(" --addtag="),
            self.pool.0.simple(),
            devices(&luns).join(" ")
        );
        let created = self.san.join_new(wwids).and_then(|()| {
            self.exclusively(&mut || self.initialize(&luns, &|| self.lvm_on(&luns, 0, &line)))
        });
        if created.is_err() {
            self.undo_reservation();
        }
        created.and_then(|()| self.view().map(drop))
    }

    /// Erases LUNs and runs `add`. If the datastore then lacks them, they are left blank.
    fn initialize(&self, luns: &[Lun], add: &dyn Fn() -> Result<()>) -> Result<()> {
        luns.iter().try_for_each(wipe)?;
        let added = add();
        if matches!(
            added,
            Err(DriverError::Program { .. } | DriverError::Full(_))
        ) {
            let used = match self.view() {
                Ok(view) => view.luns,
                // No group was created.
                Err(DriverError::Unusable(_)) if self.wwids().len() == luns.len() => Vec::new(),
                Err(error) => return Err(error),
            };
            let unused = |lun: &&Lun| used.iter().all(|it| it.wwid != lun.wwid);
            luns.iter().filter(unused).try_for_each(wipe)?;
        }
        added
    }

    fn undo_reservation(&self) {
        if let Err(error) = self.san.release() {
            tracing::warn!(pool = %self.pool, %error, "could not remove the reservations");
        }
    }

    /// Fails unless this cluster may take the group. Returns whether any cluster has it.
    fn check_taking(&self, view: &View, how: SetUp) -> Result<bool> {
        let Some(user) = names::value(&view.group.tags, names::CLUSTER) else {
            return Ok(false);
        };
        let is_allowed = self.is_ours(&view.group.tags)
            || match how {
                SetUp::Reclaim => Identity::parse(&user).is_some_and(|it| it.pool == self.pool),
                _ => how == SetUp::Attach { take_over: true },
            };
        match is_allowed {
            true => Ok(true),
            false => Err(DriverError::OtherCluster),
        }
    }

    fn take_group(&self, how: SetUp) -> Result<()> {
        let view = self.read()?;
        let (wwids, tags) = (view.wwids(), [names::tag(names::CLUSTER, self.identity()?)]);
        let stranger = self.wwids().into_iter().find(|it| !wwids.contains(it));
        if let Some(wwid) = stranger.filter(|_| how != SetUp::Reclaim) {
            let cause = format!("LUN `{wwid}` is not a part of the datastore");
            return Err(DriverError::Unusable(cause));
        }
        let is_taken = self.check_taking(&view, how)?;
        let preempts = is_taken || how != (SetUp::Attach { take_over: false });
        self.san.join(&wwids, preempts)?;
        // Of two clusters that attach a released datastore at once, at least one sees the other.
        let key = self.key()?;
        for wwid in wwids.iter().filter(|_| !preempts) {
            if self.san.keys(wwid)?.iter().any(|it| *it != key) {
                return Err(DriverError::OtherCluster);
            }
        }
        self.exclusively(&mut || {
            let view = self.read()?;
            self.check_taking(&view, how)?;
            let mut options = names::retag(&view.group.tags, &[names::CLUSTER], &tags);
            options.extend(self.renaming(&view));
            self.retag_group(&view, &options)
        })?;
        // A host of the other cluster may have registered before the tag changed.
        self.san.join(&wwids, true)?;
        self.view().map(drop)
    }

    /// The volumes of an attached datastore. A running VM writes to the overlay of a new snapshot
    /// before the tags can name it, so an overlay that they have never named continues the chain.
    fn recover(&self) -> Result<Vec<RecoveredVolume>> {
        let view = self.view()?;
        let mut volumes = view.group.recover();
        for found in &mut volumes {
            let first = view.group.lv(&names::layer(found.volume, 0))?;
            let recorded = first.number(names::LAST).unwrap_or(0);
            // The numbers come from the LUN, so the range up to the last one can be huge.
            let parts = view.group.parts(Object::Volume(found.volume));
            let layers = parts.into_iter().filter_map(names::parse_layer);
            let numbers: BTreeSet<u32> = layers.map(|it| it.1).collect();
            for number in numbers.into_iter().filter(|it| u64::from(*it) > recorded) {
                let name = names::layer(found.volume, number);
                if !view.group.has_complete(&name) {
                    continue;
                }
                let below = image::backing_name(&self.open(&view, &name, true)?)?;
                self.unmap(&name)?;
                let head = found
                    .chain
                    .first()
                    .map(|it| names::layer(found.volume, *it));
                if below.is_some() && below == head {
                    found.chain.insert(0, number);
                }
            }
        }
        Ok(volumes)
    }
}

impl Datastore for Driver {
    fn tagged_volumes(&self) -> Result<Vec<RecoveredVolume>> {
        Ok(self.view()?.group.recover())
    }

    fn check(&self, luns: &[String], erase: Option<&[String]>) -> Result<bool> {
        self.san.connect_to(luns)?;
        let present = self.wwids().iter().find_map(|it| self.san.lun(it).ok());
        let (new, mut has_reservations) = (self.luns(luns)?, true);
        for lun in &new {
            let (wwid, first) = (&lun.wwid, present.as_ref().unwrap_or(&new[0]));
            if let Some(erase) = erase {
                self.check_erasable(wwid, erase)?;
            }
            if lun.size_bytes < sizes::LUN_BYTES_MIN {
                let least = Bytes(sizes::LUN_BYTES_MIN);
                let cause = format!("LUN `{wwid}` is smaller than {least}");
                return Err(DriverError::Unusable(cause));
            }
            if lun.sector_bytes != first.sector_bytes {
                return Err(DriverError::Unusable(format!(
                    "LUN `{wwid}` has sectors of {} bytes, but LUN `{}` has sectors of {}",
                    lun.sector_bytes, first.wwid, first.sector_bytes
                )));
            }
            has_reservations &= self.san.has_reservations(wwid)?;
        }
        Ok(has_reservations)
    }

    fn set_up(&self, how: SetUp) -> Result<Vec<RecoveredVolume>> {
        self.san.connect()?;
        match how {
            SetUp::Create => self.create_group().map(|()| Vec::new()),
            SetUp::Reclaim => self.take_group(how).map(|()| Vec::new()),
            SetUp::Attach { .. } => {
                let attached = self.take_group(how).and_then(|()| self.recover());
                // The reservation of a group that some cluster has taken must stay. If that is this
                // cluster, `release` follows.
                let is_released = |it: View| names::value(&it.group.tags, names::CLUSTER).is_none();
                if attached.is_err()
                    && self.wwids().iter().any(|it| self.san.has_joined(it))
                    && self.read().is_ok_and(is_released)
                {
                    self.undo_reservation();
                }
                attached
            }
        }
    }

    fn add_luns(&self, luns: &[String]) -> Result<()> {
        let missing = |view: &View| -> Vec<String> {
            let present = view.wwids();
            let missing = luns.iter().filter(|it| !present.contains(*it));
            missing.cloned().collect()
        };
        let added = self.san.connect_to(luns).and_then(|()| {
            self.san.join_new(&missing(&self.view()?))?;
            self.change(&mut |view| {
                self.san.join(luns, false)?;
                let new = self.luns(&missing(view))?;
                if new.is_empty() {
                    return Ok(());
                }
                let (group, all) = (&view.group, [&view.luns[..], &new[..]].concat());
                let (layout, paths) = (layout(&new, group.text_bytes), devices(&new).join(" "));
                let line = format!("vgextend {layout} {} {paths}", group.name);
                self.initialize(&new, &|| self.lvm_on(&all, group.text_bytes, &line))
            })
        });
        match added {
            Err(
                error @ (DriverError::Unusable(_)
                | DriverError::Program { .. }
                | DriverError::Full(_)),
            ) => match self.view() {
                Ok(view) if missing(&view).len() == luns.len() => {
                    Err(DriverError::Unusable(error.to_string()))
                }
                _ => Err(DriverError::Unreachable(error.to_string())),
            },
            other => other,
        }
    }

    fn fence(&self, key: u64) -> Result<()> {
        let mut wwids = self.view()?.wwids();
        // The host may have registered with a LUN that it was adding.
        for wwid in self.wwids() {
            if !wwids.contains(&wwid) && self.san.keys(&wwid)?.contains(&key) {
                wwids.push(wwid);
            }
        }
        self.san.join(&wwids, false)?;
        self.san.fence(key, &wwids)
    }

    fn leave(&self) -> Result<()> {
        self.san.drop_requests()?;
        self.drop_devices()?;
        self.san.leave()
    }

    fn is_quiet(&self) -> bool {
        !self.runs_lvm()
    }

    fn release(&self) -> Result<()> {
        self.san.connect()?;
        match self.view() {
            Err(DriverError::OtherCluster) => return Ok(()),
            other => other?,
        };
        // Nothing of this host may write once the reservation has ended.
        self.drop_devices()?;
        self.change(&mut |view| {
            self.retag_group(
                view,
                &names::retag(&view.group.tags, &[names::CLUSTER], &[]),
            )
        })?;
        self.san.release()
    }
}
