//! Compares storage with the records, after either has returned to an earlier time.
//!
//! One host lists each storage, and only reads. [`matching`] then corrects the records where the
//! listings allow one conclusion. A volume stays unseen until then, and its host checks its key and
//! marks afterwards. The rest of each listing becomes [`findings`] for an administrator.

mod findings;
mod matching;
mod snapshots;

use api::ids::{HostId, PoolId, VmId, VolumeId};
use api::pools::{PoolKind, PoolPhase};
use api::survey::FindingSelect;
use api::volumes::VolumePhase;
use serde::{Deserialize, Serialize};

pub(crate) use self::findings::adopt_volume;
pub(crate) use self::matching::proceed;
use crate::records::encryption::alternate_id;
use crate::records::intents::Obsolete;
use crate::records::space::Storage;
use crate::records::survey::{Data, Deletion, FoundVolume, Listing, Tables};
use crate::records::{Feature, Outcome, Refused, State, VmRecord, VolumeRecord};
use crate::rules::conflicts::Operation;
use crate::rules::space;
use crate::transitions::survey::recheck;
use crate::transitions::{Step, intents, joining};

/// A request or report of the survey.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum SurveyChange {
    /// Lists all storage again.
    Start {
        /// A pool whose contents may have been replaced.
        pool: Option<PoolId>,
    },
    /// A host has listed a storage.
    Listed {
        /// The storage.
        storage: Storage,
        /// Its contents.
        listing: Listing,
    },
    /// Adopts the data of a finding.
    Adopt(FindingSelect),
    /// Deletes the data of a finding.
    Delete(FindingSelect),
    /// A host has attempted a deletion.
    Deleted {
        /// See [`Deletion::request`].
        request: u64,
        /// Why it has failed.
        problem: Option<String>,
    },
    /// A host has found that an NFS export lacks writes which it had flushed.
    LostWrites {
        /// The pool.
        pool: PoolId,
        /// From [`State::write_check`]. A report from before the pool's last survey is ignored.
        epoch: u64,
    },
}

impl State {
    /// If `host` has to check a pool for lost writes: the epoch, and its VMs that use the pool.
    pub fn write_check(&self, pool: PoolId, host: HostId) -> Option<(u64, Vec<VmId>)> {
        let record = self.pool(pool).filter(|it| !it.has_lost_writes)?;
        let is_checked =
            matches!(record.kind, PoolKind::Nfs { .. }) && self.has(Feature::PoolChecks);
        let vms = (self.vms()).filter(|vm| vm.host == host && vm.is_up() && self.uses(vm, pool));
        let epoch = record.survey_epoch.unwrap_or(0);
        is_checked.then(|| (epoch, Vec::from_iter(vms.map(|it| it.id))))
    }

    /// The storage that `host` has to list.
    pub fn storage_to_list(&self, host: HostId) -> Vec<Storage> {
        let due = self.unlisted().filter(|_| self.has(Feature::Survey));
        due.filter(|it| self.surveyor(*it) == Some(host)).collect()
    }

    /// The unknown data that `host` has to delete.
    pub fn data_to_delete(&self, host: HostId) -> Vec<Deletion> {
        let is_due = |it: &&Deletion| {
            it.problem.is_none()
                && self.surveyor(it.storage) == Some(host)
                && self.is_unclaimed(it.storage, it.data)
        };
        let all = self.survey.deletions.iter();
        all.filter(is_due).cloned().collect()
    }

    /// Whether a listing includes a copy: it is unknown, or its volume is in doubt.
    pub fn needs_reading(&self, storage: Storage, stored: VolumeId) -> bool {
        self.user_of(storage, stored)
            .is_some_and(VolumeRecord::is_in_doubt)
            || self.is_unclaimed(storage, Data::Volume(stored))
    }

    /// Whether the check of an unseen volume has to wait for a listing.
    pub fn awaits_survey(&self, volume: &VolumeRecord) -> bool {
        let is_sought = self.survey.volumes.contains(&volume.id);
        let lacks_state = |vm: &VmRecord| self.survey.vms.contains_key(&vm.id);
        (is_sought && self.listing(volume.storage()).is_none())
            || ((is_sought || self.vms_with(volume.id).any(lacks_state)) && self.is_surveying())
    }

    /// The copy of a volume that the cluster does not know, preferably one without marks.
    pub fn unknown_volume(&self, id: VolumeId) -> Option<(Storage, &FoundVolume)> {
        let copies = self.copies_of(id).into_iter();
        let copies = copies.filter(|_| self.volume(self.volume_of_stored(id)).is_none());
        copies.min_by_key(|(_, it)| it.hold().is_some())
    }

    fn unlisted(&self) -> impl Iterator<Item = Storage> {
        let pools = self.pools().filter(|it| it.phase != PoolPhase::Deleting);
        let pools = pools.filter(|it| it.kind.host().is_none_or(|it| self.host(it).is_some()));
        let pools = pools.filter(|it| it.founded).map(|it| Storage::Pool(it.id));
        let local = self.compute_hosts().map(|it| Storage::Local(it.id));
        pools.chain(local).filter(|it| self.listing(*it).is_none())
    }

    /// Whether a listing can be expected soon. An outage of one pool holds up no other.
    pub(crate) fn is_surveying(&self) -> bool {
        self.unlisted()
            .any(|it| self.surveyor(it).is_some() && self.listing_problem(it).is_none())
    }

    fn surveyor(&self, storage: Storage) -> Option<HostId> {
        let hosts = self.compute_hosts().filter(|it| it.is_up());
        let mut hosts = hosts.map(|it| it.id);
        let Some(pool) = storage.pool().and_then(|it| self.pool(it)) else {
            return hosts.find(|it| Storage::Local(*it) == storage);
        };
        hosts
            .filter(|it| pool.kind.host().is_none_or(|owner| owner == *it))
            .filter(|it| pool.phase_on(*it) != PoolPhase::Failed)
            .min_by_key(|it| pool.phase_on(*it) != PoolPhase::Ready)
    }

    fn copies_of(&self, id: VolumeId) -> Vec<(Storage, &FoundVolume)> {
        let other = Some(alternate_id(id)).filter(|it| self.volume(*it).is_none());
        let all = self.listings();
        all.flat_map(|(storage, it)| it.volumes.iter().map(move |it| (*storage, it)))
            .filter(|(_, it)| it.stored == id || Some(it.stored) == other)
            .collect()
    }

    pub(crate) fn states_of(&self, vm: VmId) -> Vec<(Storage, u64)> {
        let all = self.listings();
        all.flat_map(|(storage, it)| it.states.iter().map(move |it| (*storage, it)))
            .filter_map(|(storage, it)| (it.vm == vm).then_some((storage, it.epoch)))
            .collect()
    }

    fn is_unclaimed(&self, storage: Storage, data: Data) -> bool {
        match data {
            Data::Volume(stored) => self.is_unused_copy(storage, stored),
            Data::Layer(..) => true,
            Data::Memory(vm, generation) => self.vm(vm).is_none_or(|it| {
                !intents::saved_memory(it).contains(&Some(generation))
                    && !self.awaits_removal(Obsolete::Memory { vm, generation })
            }),
            Data::State(vm, _) => self.vm(vm).is_none(),
        }
    }
}

pub(crate) fn apply(step: &mut Step<'_>, change: &SurveyChange) -> Result<Outcome, Refused> {
    match change {
        SurveyChange::Start { pool } => start(step, *pool)?,
        SurveyChange::Listed { storage, listing } => {
            let (state, mut listing) = (&mut *step.state, listing.clone());
            if listing.since >= state.survey.since && state.listing(*storage).is_none() {
                listing
                    .volumes
                    .retain(|it| state.needs_reading(*storage, it.stored));
                state.survey.listings.retain(|it| it.0 != *storage);
                state.survey.listings.push((*storage, listing));
            }
        }
        SurveyChange::Adopt(request) => findings::adopt(step, request)?,
        SurveyChange::Delete(request) => findings::delete(step, &request.id)?,
        SurveyChange::Deleted { request, problem } => {
            findings::deleted(step.state, *request, problem.as_ref());
        }
        SurveyChange::LostWrites { pool, epoch } => {
            if let Some(mut pool) = step.state.pool(*pool).cloned()
                && pool.survey_epoch.unwrap_or(0) == *epoch
            {
                pool.has_lost_writes = true;
                step.put_pool(pool);
            }
        }
    }
    step.state.survey.progress = None;
    Ok(Outcome::default())
}

fn start(step: &mut Step<'_>, pool: Option<PoolId>) -> Result<(), Refused> {
    let state = &*step.state;
    let is_restored = |it: &VolumeRecord| pool.is_some() && it.pool == pool;
    let volumes = state.volumes();
    let volumes = volumes.filter(|it| is_restored(it) || it.is_mismatched());
    let volumes: Vec<VolumeId> = volumes.map(|it| it.id).collect();
    if let Some(pool) = pool {
        space::check_exists(state, Storage::Pool(pool))?;
        let vms: Vec<&VmRecord> = state.vms().filter(|vm| state.uses(vm, pool)).collect();
        powered_off(&vms)?;
        (state.volumes().filter(|it| is_restored(it)))
            .try_for_each(|it| state.permits(Operation::ReleasePool, it))?;
        let vms: Vec<_> = vms.iter().map(|it| (it.id, it.snapshots.reverts)).collect();
        let tables = &mut step.state.survey;
        tables.vms.extend(vms);
        tables
            .deletions
            .retain(|it| it.storage != Storage::Pool(pool));
        if let Some(mut pool) = step.state.pool(pool).cloned()
            && matches!(pool.kind, PoolKind::Nfs { .. })
            && step.state.has(Feature::PoolChecks)
        {
            (pool.survey_epoch, pool.has_lost_writes) = (Some(step.revision), false);
            step.put_pool(pool);
        }
    }
    step.state
        .survey
        .deletions
        .retain(|it| it.problem.is_none());
    if !step.state.awaits_confirmation() {
        step.state.survey.changes.clear();
    }
    step.state.survey.since = step.revision;
    for volume in volumes {
        recheck(step, volume);
    }
    Ok(())
}

/// A guest's memory and its changed-block log describe the disks that it has had so far.
fn powered_off(vms: &[&VmRecord]) -> Result<(), Refused> {
    let on = vms.iter().filter(|vm| vm.is_up() || vm.on_disk.is_some());
    let names: Vec<String> = on.map(|vm| format!("`{}`", vm.name)).collect();
    if names.is_empty() {
        return Ok(());
    }
    let names = joining::listed(&names);
    Err(Refused::in_use(
        format!("VMs that use the storage are running or suspended: {names}"),
        "power them off first",
    ))
}

/// Begins the survey of a recovered cluster. Its only host raises the cluster level at once.
pub(crate) fn cluster_recovered(step: &mut Step<'_>, founder: HostId) {
    let old = std::mem::take(&mut *step.state.survey);
    let (state, mut tables) = (&*step.state, Tables::default());
    (tables.since, tables.stranded) = (step.revision, old.stranded);
    let has_shared_pool = state.pools().any(|it| it.kind.host().is_none());
    for volume in state.volumes() {
        let is_lost = volume.host != founder && !state.is_shared(volume);
        let can_move = volume.phase == VolumePhase::Ready && volume.kind.is_disk();
        if is_lost && can_move && has_shared_pool {
            tables.stranded.insert(volume.id);
        }
        tables.volumes.insert(volume.id);
    }
    (tables.vms).extend(state.vms().map(|it| (it.id, it.snapshots.reverts)));
    *step.state.survey = tables;
}
