//! Builds this cluster's status for another site, and applies the status of that site.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::{SiteId, VmId};
use api::sites::{
    KEEP_POINTS_MAX, RPO_MINUTES_DEFAULT, RPO_MINUTES_MAX, RPO_MINUTES_MIN, ReplicaRole,
    SITE_VMS_MAX,
};

use super::{change_replica, findings, fresh_id, mapping, ownership, sending, unconfirmed};
use crate::records::backups::Work;
use crate::records::sites::{
    PointStatus, ReplicaRecord, ReplicaStatus, SiteRecord, SiteStatus, replicas_of,
};
use crate::records::{Fault, Feature, Gather, Order, Outcome, Reason, Refused, State};
use crate::transitions::Step;

const TEXT_BYTES_MAX: usize = 512;
/// More than the disks of any VM.
const POOLS_MAX: usize = 256;

impl SiteStatus {
    /// Whether the status is within the limits for storing and displaying it.
    pub fn is_well_formed(&self) -> bool {
        let is_text = |it: &String| it.len() <= TEXT_BYTES_MAX && !it.chars().any(char::is_control);
        let is_digit = |it: u8| matches!(it, b'0'..=b'9' | b'a'..=b'f');
        let is_snapshot = |it: &String| it.len() == 64 && it.bytes().all(is_digit);
        let mut keys = BTreeSet::new();
        self.vms.len() <= SITE_VMS_MAX
            && self.vms.iter().all(|vm| {
                let point = vm.point.iter().map(|it| &it.snapshot);
                keys.insert(vm.key)
                    && vm.pools.len() <= POOLS_MAX
                    && vm.pools.iter().chain(&vm.problem).all(is_text)
                    && point.chain(&vm.rejected).all(is_snapshot)
            })
    }
}

impl State {
    /// What this cluster tells a site.
    pub fn site_status(&self, site: SiteId) -> SiteStatus {
        let inbound = self.site(site).map(|it| it.inbound);
        let is_pruning = (self.backup_jobs())
            .any(|it| Some(it.target) == inbound && it.started && it.work == Work::Prune);
        let vms = replicas_of(self, site).map(|it| replica_status(self, it));
        let mut vms: Vec<_> = vms.collect();
        vms.order_by_key(|it| it.key);
        let level = self.has(Feature::NewerSettings).then(|| self.level());
        SiteStatus {
            is_pruning,
            vms,
            level,
        }
    }

    /// Whether the roles and epochs in a status of the site have been applied.
    pub fn knows_roles(&self, site: SiteId, status: &SiteStatus) -> bool {
        let peers: BTreeMap<_, _> = status.vms.iter().map(|it| (it.key, it)).gather();
        let role = |it: &ReplicaStatus| (it.role, it.epoch);
        replicas_of(self, site)
            .all(|it| it.peer.as_ref().map(role) == peers.get(&it.key).copied().map(role))
    }

    /// Whether even an unchanged status of the site would have an effect.
    pub fn awaits_site_status(&self, site: SiteId) -> bool {
        let lacks_level =
            |it: &SiteRecord| self.has(Feature::NewerSettings) && it.peer_level.is_none();
        (self.site(site))
            .is_some_and(|it| it.condition.is_some() || !it.booted.is_empty() || lacks_level(it))
            || replicas_of(self, site).any(|it| it.sending.held_since.is_some())
    }
}

fn replica_status(state: &State, replica: &ReplicaRecord) -> ReplicaStatus {
    let (vm, is_standby) = (state.vm(replica.vm), replica.role == ReplicaRole::Standby);
    let name = vm.map_or(&replica.name, |it| &it.name);
    let project = state.project(state.project_of(replica.vm.0).unwrap_or_default());
    // Only a standby maps pools, so a source has no need to know those of its standby.
    let disks = vm.filter(|_| !is_standby).into_iter();
    let pools = disks.flat_map(|vm| &vm.disks).map(|disk| {
        let pool = state
            .volume(disk.volume)
            .and_then(|it| state.pool(it.pool?));
        pool.map(|it| it.name.to_string()).unwrap_or_default()
    });
    // The former owner must see the point that was used, to know that it left no write behind.
    let is_unaware = (replica.peer.as_ref())
        .is_some_and(|it| it.role == ReplicaRole::HandingOver && it.epoch < replica.epoch);
    let role = match replica.role {
        ReplicaRole::Source if is_unaware => ReplicaRole::Recovered,
        role => role,
    };
    let problem = replica
        .condition
        .as_ref()
        .map(|it| it.cause.clone())
        .or_else(|| {
            let refused = findings::obstacle(state, mapping::plan_of(state, replica)?, replica)?;
            let cause = super::runs::explain(&refused);
            Some(format!("a failover would fail: {cause}"))
        });
    let (point, rejected) = match role {
        ReplicaRole::Source | ReplicaRole::HandingOver => (replica.sending.offered.clone(), None),
        ReplicaRole::FailedOver | ReplicaRole::Saving => (None, None),
        ReplicaRole::Standby => accepted_and_rejected(state, replica),
        ReplicaRole::Recovered => (replica.receiving.recovered_from.clone(), None),
    };
    ReplicaStatus {
        key: replica.key,
        name: name.clone(),
        project: project.expect("every VM is in a project").name.clone(),
        pools: pools.collect(),
        role,
        epoch: replica.epoch,
        rpo_minutes: replica.rpo_minutes,
        keep_points: replica.keep_points,
        is_up: vm.is_some_and(|it| it.is_up() || it.on_disk.is_some()),
        is_sending: sending::sends(replica.role) && replica.job.is_some(),
        is_rewound: state.sites.rewound.contains(&replica.vm)
            && state
                .site(replica.site)
                .is_some_and(SiteRecord::saves_standbys),
        point,
        rejected,
        request: replica.receiving.request.filter(|_| is_standby),
        problem: problem.as_deref().map(one_line),
    }
}

/// A damaged newest point counts as rejected, so that the source does not build on it.
fn accepted_and_rejected(
    state: &State,
    replica: &ReplicaRecord,
) -> (Option<PointStatus>, Option<String>) {
    let offered = replica.peer.as_ref().and_then(|it| it.point.as_ref());
    let rejected = (replica.receiving.rejected.clone())
        .filter(|rejected| offered.is_some_and(|it| it.snapshot == *rejected));
    match replica.receiving.current_points().last() {
        None => (None, rejected),
        Some(newest) if (state.sites()).any(|it| it.lost_points.contains(&newest.backup)) => {
            (None, rejected.or(Some(newest.status.snapshot.clone())))
        }
        Some(newest) if state.backup(newest.backup).is_some_and(|it| it.is_intact()) => {
            (Some(newest.status.clone()), rejected)
        }
        Some(newest) => (None, rejected.or(Some(newest.status.snapshot.clone()))),
    }
}

/// Shortens a text to the limit of a status, and replaces its control characters.
pub(super) fn one_line(text: &str) -> String {
    (text.char_indices())
        .take_while(|(at, it)| at + it.len_utf8() <= TEXT_BYTES_MAX)
        .map(|(_, it)| if it.is_control() { ' ' } else { it })
        .collect()
}

pub(super) fn status(
    step: &mut Step<'_>,
    id: SiteId,
    asked_revision: u64,
    status: &SiteStatus,
) -> Result<Outcome, Refused> {
    let mut site = paired(step.state, id)?.clone();
    if !status.is_well_formed() {
        return Err(Refused::invalid(
            format!("site `{}` sent a malformed status", site.name),
            "check the versions of both sites",
        ));
    }
    if asked_revision < site.asked_revision {
        return Ok(Outcome::object(id.0));
    }
    let is_reconnected = site.condition.take().is_some();
    (site.asked_revision, site.contact_at) = (asked_revision, Some(step.at));
    site.peer_is_pruning = status.is_pruning;
    if step.state.has(Feature::NewerSettings) {
        site.peer_level = status.level.max(Some(Feature::NewerSettings.level() - 1));
    }
    site.booted.clear();
    step.state.sites.paired.put(site);

    add_standbys(step, id, status);
    let rpo_min = shortest_rpo(step.state);
    let peers: BTreeMap<_, _> = status.vms.iter().map(|it| (it.key, it)).gather();
    let own = replicas_of(step.state, id).map(|it| (it.vm, it.key));
    for (vm, key) in own.collect::<Vec<_>>() {
        change_replica(step, vm, |it| {
            set_peer(it, peers.get(&key).copied(), is_reconnected, rpo_min);
        });
        // The hold must not end before the VM is fenced.
        ownership::fence(step, vm);
        change_replica(step, vm, |it| {
            it.sending.held_since = it.sending.held_since.filter(|at| *at > asked_revision);
        });
        sending::read_answer(step, vm);
        unconfirmed::read_answer(step, vm);
    }
    Ok(Outcome::object(id.0))
}

fn add_standbys(step: &mut Step<'_>, site: SiteId, status: &SiteStatus) {
    let known: BTreeSet<VmId> = replicas_of(step.state, site).map(|it| it.key).gather();
    let sources = status
        .vms
        .iter()
        .filter(|it| it.role == ReplicaRole::Source);
    let new = sources.filter(|it| !known.contains(&it.key));
    for peer in new.take(SITE_VMS_MAX.saturating_sub(known.len())) {
        let (vm, name) = (VmId(fresh_id(step, site)), peer.name.clone());
        let replica = ReplicaRecord::new(vm, peer.key, site, name, ReplicaRole::Standby, step.at);
        step.state.sites.replicas.insert(vm, replica);
    }
}

fn set_peer(
    replica: &mut ReplicaRecord,
    peer: Option<&ReplicaStatus>,
    is_reconnected: bool,
    rpo_min: u32,
) {
    let old_request = replica.peer.as_ref().and_then(|it| it.request);
    replica.peer = peer.cloned();
    let Some(peer) = peer else {
        return;
    };
    let has_new_request = peer.request.is_some() && peer.request != old_request;
    if sending::sends(replica.role) && (is_reconnected || has_new_request) {
        (replica.failed_at, replica.condition) = (None, None);
    }
    let roles = (replica.role, peer.role);
    if roles.0 == ReplicaRole::Standby || roles == (ReplicaRole::Source, ReplicaRole::Standby) {
        replica.epoch = replica.epoch.max(peer.epoch);
    }
    if roles == (ReplicaRole::Standby, ReplicaRole::Source) {
        replica.rpo_minutes = peer.rpo_minutes.clamp(rpo_min, RPO_MINUTES_MAX);
        replica.keep_points = peer.keep_points.clamp(1, KEEP_POINTS_MAX);
    }
}

/// The shortest recovery point objective that all hosts support, in minutes.
pub(super) fn shortest_rpo(state: &State) -> u32 {
    match state.has(Feature::FrequentPoints) {
        true => RPO_MINUTES_MIN,
        false => RPO_MINUTES_DEFAULT,
    }
}

pub(super) fn unreachable(
    step: &mut Step<'_>,
    id: SiteId,
    fault: &Fault,
) -> Result<Outcome, Refused> {
    let mut site = paired(step.state, id)?.clone();
    let mut condition = fault.condition(site.condition.as_ref().map_or(step.at, |it| it.since));
    condition.cause = one_line(&fault.cause);
    condition.reason = Reason::SiteUnreachable.stored(step.state);
    site.condition = Some(condition);
    step.state.sites.paired.put(site);
    Ok(Outcome::object(id.0))
}

pub(super) fn paired(state: &State, id: SiteId) -> Result<&SiteRecord, Refused> {
    let site = (state.site(id)).ok_or_else(|| Refused::not_found("site", id))?;
    match site.peer {
        Some(_) => Ok(site),
        None => Err(Refused::not_ready(
            format!("site `{}` is not paired yet", site.name),
            "enter the pairing code at the other site",
        )),
    }
}
