//! The leader's work: configures Ceph, and reports what the cluster has to know.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use api::ids::{HostId, PoolDiskId, VolumeId};
use api::names::Name;
use api::units::Mib;
use hostd_state::records::encryption::alternate_id;
use hostd_state::records::pools::replicated::{Desired, DiskPhase, RBD_POOL, Stage};
use hostd_state::records::volumes::moves::MoveMark;
use hostd_state::transitions::pools::replicated::ReplicationChange;
use hostd_state::transitions::pools::replicated::monitors;
use hostd_state::transitions::pools::replicated::recovery::RecoveredVolume;
use serde::Deserialize;
use serde_json::{Value, json};
use tracing::{info, warn};

use super::balancer::Balancer;
use super::config::CONFIG;
use super::session::Session;
use super::status::{Observed, OsdMap, read_quorum};
use super::{CephEngine, EngineError, configure};
use crate::driver::ceph::incomplete::marker;
use crate::driver::ceph::moved_key;
use crate::driver::{KEY_LABEL, parse_label};
use crate::locked;
use crate::pools::clones::is_scratch;

/// The prefix of the monitors' keys that hold the names of volumes, for recovery.
const NAMES: &str = "lqx/volume/";
/// Each name is a transaction of the monitors.
const NAMES_PER_ROUND: usize = 50;
const EAGAIN: i32 = 11;
const EBUSY: i32 = 16;

/// What a leader keeps between rounds. All of it can be lost.
#[derive(Debug, Default)]
pub(super) struct Memory {
    session: Option<Session>,
    balancer: Balancer,
    /// The rebuild delay that this leader has set.
    delay: Option<u32>,
    /// The volume names that this leader has stored or found.
    names: Option<BTreeMap<VolumeId, Name>>,
    /// The OSDs that had no disk in the previous round.
    unknown: BTreeSet<PoolDiskId>,
}

/// A row of `rbd ls --long`.
#[derive(Deserialize)]
struct Image {
    image: String,
    snapshot: Option<String>,
    size: u64,
}

impl CephEngine {
    pub(super) fn coordinate_once(
        &self,
        desired: &Desired,
        voters: &BTreeSet<HostId>,
    ) -> Result<Vec<ReplicationChange>, EngineError> {
        self.write_config(desired)?;
        let mut memory = locked(&self.coordinator);
        let mut session = memory
            .session
            .take()
            .map_or_else(|| self.open_session(), Ok)?;
        let ceph = Observed::read(&mut session)?;
        let mut changes = vec![ReplicationChange::Health(ceph.health(&desired.layout))];
        match self.act(&mut memory, &mut session, (desired, voters), &ceph) {
            Ok(change) => changes.extend(change),
            // The monitors have just answered, so the health is valid. Only the session is lost.
            Err(error @ EngineError::Unreachable(_)) => {
                warn!(%error, "lost the connection while configuring the replicated pool");
                return Ok(changes);
            }
            Err(error) => warn!(%error, "could not configure the replicated pool"),
        }
        memory.session = Some(session);
        Ok(changes)
    }

    /// Connects, and logs the age of the quorum. After an outage, that age tells whether the
    /// monitors had no quorum or only this host could not reach them.
    fn open_session(&self) -> Result<Session, EngineError> {
        let started = Instant::now();
        let mut session = self.admin()?;
        let quorum: Value = session.ask(json!({"prefix": "quorum_status"}))?;
        let elapsed = started.elapsed();
        let quorum_age_seconds = quorum["quorum_age"].as_u64();
        let election_epoch = quorum["election_epoch"].as_u64();
        info!(
            ?elapsed,
            quorum_age_seconds, election_epoch, "connected to the storage monitors"
        );
        Ok(session)
    }

    /// Returns at most one change, because each invalidates the layout version of the next.
    fn act(
        &self,
        memory: &mut Memory,
        session: &mut Session,
        (desired, voters): (&Desired, &BTreeSet<HostId>),
        ceph: &Observed,
    ) -> Result<Option<ReplicationChange>, EngineError> {
        let delay = desired.settings.rebuild_delay_seconds;
        if memory.delay != Some(delay) {
            let (name, value) = ("mon_osd_down_out_interval", delay.to_string());
            let set = json!({"prefix": "config set", "who": "mon", "name": name, "value": value});
            session.tell(set, &[])?;
            memory.delay = Some(delay);
        }
        for command in configure::commands(desired, ceph) {
            info!(%command, "configuring the replicated pool");
            match session.tell(command, &[]) {
                // One command that Ceph keeps refusing must not hold up the others.
                Err(error @ EngineError::Refused { .. }) => warn!(%error, "a command failed"),
                other => drop(other?),
            }
        }
        let version = desired.layout.version;
        match desired.layout.stage {
            Stage::Forming if ceph.pool().is_some() && ceph.all_groups("clean") => {
                // Also creates the trash, without which a full pool cannot delete an image.
                self.rbd(&["pool", "init"])?;
                return Ok(Some(ReplicationChange::Formed));
            }
            Stage::Forming => return Ok(None),
            Stage::Recovering if ceph.all_groups("active") => {
                let volumes = self.unknown_volumes(session, desired)?;
                return Ok(Some(ReplicationChange::Recovered { volumes }));
            }
            Stage::Recovering => return Ok(None),
            Stage::Serving => {}
        }
        if let Some((disk, is_wanted)) = monitors::next_change(desired, voters, &ceph.quorum) {
            return Ok(Some(ReplicationChange::Monitor {
                disk,
                is_wanted,
                version,
            }));
        }
        store_names(memory, session, desired)?;
        purge_unknown(memory, session, desired, ceph)?;
        memory.balancer.run(session, desired, ceph)?;
        let disk = drained_disk(session, desired, ceph)?;
        Ok(disk.map(|disk| ReplicationChange::DiskDrained { disk, version }))
    }

    fn rbd(&self, arguments: &[&str]) -> Result<String, EngineError> {
        let common = ["-c", &self.run_file(CONFIG), "--pool", RBD_POOL];
        self.run("rbd", &[arguments, &common].concat())
    }

    fn metadata(&self, image: &str) -> Result<BTreeMap<String, String>, EngineError> {
        let output = self.rbd(&["image-meta", "list", "--format", "json", image])?;
        if output.trim().is_empty() {
            return Ok(BTreeMap::new());
        }
        Ok(serde_json::from_str(&output)?)
    }

    /// Lists the volumes that the cluster does not know. Their snapshots are renamed, because a new
    /// snapshot with the same number would be mistaken for one of them.
    fn unknown_volumes(
        &self,
        session: &mut Session,
        desired: &Desired,
    ) -> Result<Vec<RecoveredVolume>, EngineError> {
        let mut names = read_names(session)?;
        let prefix = format!("lqx-{}-", desired.pool.0.simple());
        // The long listing omits an image that it cannot open, which must not hide a marker.
        let all: BTreeSet<String> = serde_json::from_str(&self.rbd(&["ls", "--format", "json"])?)?;
        let images = self.rbd(&["ls", "--long", "--format", "json"])?;
        let mut volumes = Vec::new();
        let is_known = |id: VolumeId| {
            desired.volumes.contains_key(&id) || desired.volumes.contains_key(&alternate_id(id))
        };
        for row in serde_json::from_str::<Vec<Image>>(&images)? {
            let id = row
                .image
                .strip_prefix(&prefix)
                .and_then(|it| it.parse().ok());
            let Some(id) = id.filter(|id| !is_known(*id) && !is_scratch(*id)) else {
                continue;
            };
            match row.snapshot {
                Some(old) if old.starts_with('s') => {
                    let (image, version) = (&row.image, desired.layout.version);
                    let from = format!("{RBD_POOL}/{image}@{old}");
                    let to = format!("{RBD_POOL}/{image}@recovered{version}-{old}");
                    let config = self.run_file(CONFIG);
                    self.run("rbd", &["-c", &config, "snap", "rename", &from, &to])?;
                }
                Some(_) => {}
                None => {
                    let metadata = self.metadata(&row.image)?;
                    let Ok(key) = parse_label(metadata.get(KEY_LABEL).map(String::as_str)) else {
                        warn!(%id, "a volume has a damaged key label, and is not recovered");
                        continue;
                    };
                    volumes.push(RecoveredVolume {
                        id,
                        name: names
                            .remove(&id)
                            .or_else(|| names.remove(&alternate_id(id))),
                        size: Mib(row.size >> 20),
                        is_incomplete: all.contains(&marker(&row.image)),
                        moved_to: metadata.get(&moved_key(id)).map(|it| MoveMark::read(it)),
                        key,
                    });
                }
            }
        }
        Ok(volumes)
    }

    pub(super) fn ask_to_stop(
        &self,
        desired: &Desired,
        hosts: &BTreeSet<HostId>,
    ) -> Result<bool, EngineError> {
        self.write_config(desired)?;
        let mut session = self.admin()?;
        let map: OsdMap = session.ask(json!({"prefix": "osd dump"}))?;
        let disks = || (desired.layout.disks.iter()).filter(|it| hosts.contains(&it.host));
        let osds = map.osds.iter();
        let osds = osds.filter(|osd| disks().any(|disk| disk.id == osd.uuid));
        let osds: Vec<_> = osds.map(|it| it.osd.to_string()).collect();
        // `mon ok-to-stop` answers yes as soon as one name is not in the map yet.
        let mut quorum = read_quorum(&mut session)?;
        let stops = |name: &String| disks().any(|it| it.monitor.as_ref() == Some(name));
        quorum.active.retain(|name| !stops(name));
        if quorum.active.len() <= quorum.members.len() / 2 {
            return Ok(false);
        }
        if osds.is_empty() {
            return Ok(true);
        }
        let command = json!({"prefix": "osd ok-to-stop", "ids": osds});
        let answer = session.ask_manager::<Value>(command).map(drop);
        match answer {
            Err(EngineError::Refused {
                status: EAGAIN | EBUSY,
                ..
            }) => Ok(false),
            other => other.map(|()| true),
        }
    }
}

/// Whether Ceph confirms that an OSD holds no needed data and will not be given any.
fn is_dispensable(session: &mut Session, ceph: &Observed, osd: i32) -> Result<bool, EngineError> {
    if ceph.weight(osd) > Some(0.0) || !ceph.all_groups("active") {
        return Ok(false);
    }
    let command = json!({"prefix": "osd safe-to-destroy", "ids": [osd.to_string()]});
    // With JSON output, the command also succeeds when the answer is no.
    let answer: Value = session.ask_manager(command)?;
    Ok(answer["safe_to_destroy"] == json!([osd]))
}

/// A disk that is being removed and can now be erased.
fn drained_disk(
    session: &mut Session,
    desired: &Desired,
    ceph: &Observed,
) -> Result<Option<PoolDiskId>, EngineError> {
    let disks = desired.layout.disks.iter();
    for disk in disks.filter(|it| it.monitor.is_none()) {
        let has_host = desired.hosts.contains_key(&disk.host);
        if has_host && disk.phase != DiskPhase::Draining {
            continue;
        }
        let is_drained = match ceph.osd(disk.id) {
            Some(osd) if configure::is_leaving(desired, osd) => {
                is_dispensable(session, ceph, osd.osd)?
            }
            Some(_) => false,
            None => true,
        };
        if is_drained {
            return Ok(Some(disk.id));
        }
    }
    Ok(None)
}

/// Removes the OSDs of erased disks from Ceph. An OSD must be unknown in two rounds, because a disk
/// may have been added since `desired` was read.
fn purge_unknown(
    memory: &mut Memory,
    session: &mut Session,
    desired: &Desired,
    ceph: &Observed,
) -> Result<(), EngineError> {
    let osds = ceph.map.osds.iter();
    let unknown = osds.filter(|osd| desired.layout.disk(osd.uuid).is_none() && !osd.is_up());
    let now = unknown.clone().map(|osd| osd.uuid).collect();
    let before = std::mem::replace(&mut memory.unknown, now);
    for osd in unknown.filter(|osd| before.contains(&osd.uuid)) {
        if is_dispensable(session, ceph, osd.osd)? {
            let id = osd.osd;
            let purge =
                json!({"prefix": "osd purge-actual", "id": id, "yes_i_really_mean_it": true});
            session.tell(purge, &[])?;
            info!(osd = id, "removed the OSD of an erased disk");
        }
    }
    Ok(())
}

fn read_names(session: &mut Session) -> Result<BTreeMap<VolumeId, Name>, EngineError> {
    let stored: BTreeMap<String, String> =
        session.ask(json!({"prefix": "config-key dump", "key": NAMES}))?;
    let parse = |(key, value): (String, String)| {
        let name = String::from_utf8(hex::decode(value).ok()?).ok()?;
        Some((key.strip_prefix(NAMES)?.parse().ok()?, name.parse().ok()?))
    };
    Ok(stored.into_iter().filter_map(parse).collect())
}

/// Stores the names of volumes in the monitors. Names that this leader has never seen in the
/// cluster's state stay, because that state may come from an old backup.
fn store_names(
    memory: &mut Memory,
    session: &mut Session,
    desired: &Desired,
) -> Result<(), EngineError> {
    let stored = match &mut memory.names {
        Some(stored) => stored,
        None => {
            let mut stored = read_names(session)?;
            stored.retain(|id, _| desired.volumes.contains_key(id));
            memory.names.insert(stored)
        }
    };
    let is_stale = |id: &&VolumeId| {
        let spelling = |names: &BTreeMap<VolumeId, Name>| names.get(id).map(Name::to_string);
        spelling(stored) != spelling(&desired.volumes)
    };
    let ids = desired.volumes.keys().chain(stored.keys()).filter(is_stale);
    for id in ids.take(NAMES_PER_ROUND).copied().collect::<BTreeSet<_>>() {
        let key = format!("{NAMES}{id}");
        if let Some(name) = desired.volumes.get(&id) {
            // Ceph's dump hides values that are not printable ASCII.
            let value = hex::encode(name.as_str());
            let set = json!({"prefix": "config-key set", "key": key, "val": value});
            session.tell(set, &[])?;
            stored.insert(id, name.clone());
        } else {
            session.tell(json!({"prefix": "config-key rm", "key": key}), &[])?;
            stored.remove(&id);
        }
    }
    Ok(())
}
