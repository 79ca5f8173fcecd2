//! What the survey leaves to an administrator, who can adopt or delete it.

use api::FaultCode;
use api::ids::{PoolId, VolumeId};
use api::names::Name;
use api::survey::{Finding, FindingKind, FindingSelect, StorageSurvey};
use api::volumes::{Cloning, VolumePhase};

use super::{matching, powered_off, snapshots};
use crate::records::encryption::KeyOwner;
use crate::records::files::Files;
use crate::records::intents::Obsolete;
use crate::records::space::Storage;
use crate::records::survey::{Data, Deletion, FoundVolume};
use crate::records::{Feature, Refused, State, VmRecord, VolumeRecord};
use crate::rules::conflicts::Operation;
use crate::transitions::vms::life;
use crate::transitions::{Step, intents, volumes};

impl State {
    /// The survey as the API shows it.
    pub fn storage_survey(&self) -> StorageSurvey {
        let mut survey = StorageSurvey::default();
        let is_checked = |it: &VolumeRecord| it.is_unseen() && self.listing(it.storage()).is_some();
        survey.running =
            (self.has(Feature::Survey) && self.is_surveying()) || self.volumes().any(is_checked);
        for storage in self.unlisted() {
            let problem = self.listing_problem(storage).map(|it| format!(": {it}"));
            (survey.pending).push(self.describe(storage) + &problem.unwrap_or_default());
        }
        for volume in self
            .volumes()
            .filter(|it| it.is_held() || it.is_mismatched())
        {
            let why = volume.condition.iter();
            let detail = why
                .map(|it| [it.cause.as_str(), it.next.as_str()].join("; "))
                .collect();
            let (storage, name) = (volume.storage(), volume.name.as_str());
            let mut it = self.finding(FindingKind::Unusable, storage, name, detail);
            (it.id, it.size_bytes) = (volume.id.to_string(), volume.size.bytes());
            survey.findings.push(it);
        }
        (survey.findings).extend(self.unknown_data().into_iter().map(|it| it.2));
        survey.findings.extend_from_slice(&self.survey.changes);
        survey
    }

    pub(super) fn finding(
        &self,
        kind: FindingKind,
        storage: Storage,
        subject: &str,
        detail: String,
    ) -> Finding {
        let mut it = Finding::default();
        (it.kind, it.location) = (kind, self.describe(storage));
        (it.subject, it.detail) = (subject.to_owned(), detail);
        it
    }

    fn unknown_data(&self) -> Vec<(Storage, Data, Finding)> {
        let mut all = Vec::new();
        let mut add =
            |storage: Storage, data, name: Option<&Name>, size, detail: &str, can_adopt| {
                let (kind, object) = match data {
                    Data::Volume(id) if name.is_some() => (FindingKind::OtherCopy, id.to_string()),
                    Data::Volume(id) => (FindingKind::UnknownVolume, id.to_string()),
                    Data::Layer(id, layer) => (FindingKind::UnknownLayer, format!("{id}.{layer}")),
                    Data::Memory(vm, run) => (FindingKind::UnknownVmState, format!("{vm}.{run}")),
                    Data::State(vm, epoch) => {
                        (FindingKind::UnknownVmState, format!("{vm}_state{epoch}"))
                    }
                };
                let subject = name.map_or(object.as_str(), Name::as_str);
                let mut it = self.finding(kind, storage, subject, detail.to_owned());
                (it.id, it.size_bytes) = (format!("{object}@{}", storage.id()), size);
                it.pool = storage.pool();
                let deletion = self.deletion_of(storage, data);
                it.deleting = deletion.is_some_and(|it| it.problem.is_none());
                if let Some(problem) = deletion.and_then(|it| it.problem.as_ref()) {
                    it.detail = format!("the deletion failed: {problem}");
                }
                it.can_adopt = can_adopt && deletion.is_none();
                it.can_delete = self.is_unclaimed(storage, data);
                all.push((storage, data, it));
            };
        for (storage, listing) in self.listings() {
            for found in &listing.volumes {
                let volume = self.volume(self.volume_of_stored(found.stored));
                let detail = found.problem.clone().or(found.hold().map(|it| it.cause));
                let detail = detail.as_deref().unwrap_or(match found.key {
                    Some(_) => "an encrypted disk",
                    None => "an unencrypted disk",
                });
                let (data, name) = (Data::Volume(found.stored), volume.map(|it| &it.name));
                if !volume.is_some_and(VolumeRecord::is_unseen) {
                    add(
                        *storage,
                        data,
                        name,
                        found.size.bytes(),
                        detail,
                        found.problem.is_none(),
                    );
                }
            }
            for it in &listing.memory {
                if let Some(vm) = self
                    .vm(it.vm)
                    .filter(|vm| self.home_storage(vm) == *storage)
                {
                    let (data, detail) = (Data::Memory(vm.id, it.epoch), "unused saved memory");
                    add(*storage, data, Some(&vm.name), it.size_bytes, detail, false);
                }
            }
            for it in (listing.states.iter()).filter(|it| !self.survey.vms.contains_key(&it.vm)) {
                let name = self.vm(it.vm).map(|it| &it.name);
                let detail = match name {
                    Some(_) => "the state from a migration that may not have completed",
                    None => "the state of an unknown VM; see `lqx pool vms`",
                };
                let data = Data::State(it.vm, it.epoch);
                add(*storage, data, name, it.size_bytes, detail, name.is_some());
            }
        }
        for volume in self.volumes().filter(|it| !it.is_in_doubt()) {
            for layer in volume.files.unused_branches() {
                let (data, size) = (Data::Layer(volume.id, layer), volume.size.bytes());
                let mut taken = snapshots::stored(self, volume.id).flat_map(|it| &it.taken);
                let detail = match self.awaits_confirmation() && taken.any(|it| it.2 == layer) {
                    true => "a later snapshot, which returns if you register the VM",
                    false => "a branch of the disk that no snapshot uses",
                };
                add(
                    volume.storage(),
                    data,
                    Some(&volume.name),
                    size,
                    detail,
                    true,
                );
            }
        }
        all
    }

    fn select(
        &self,
        id: &str,
        act: &str,
        allows: fn(&Finding) -> bool,
    ) -> Result<(Storage, Data), Refused> {
        let found = self.unknown_data().into_iter().find(|it| it.2.id == id);
        let (storage, data, it) = found.ok_or_else(|| Refused::not_found("unknown data", id))?;
        match allows(&it) && !it.deleting {
            true => Ok((storage, data)),
            false => Err(Refused::wrong_phase(
                format!(
                    "`{}` in {} cannot be {act}: {}",
                    it.subject, it.location, it.detail
                ),
                "run `lqx pool survey`, and check the finding again",
            )),
        }
    }

    fn found_copy(&self, storage: Storage, stored: VolumeId) -> Result<FoundVolume, Refused> {
        let mut copies = self.copies_of(stored).into_iter();
        let found = copies.find(|it| it.0 == storage && it.1.stored == stored);
        Ok(found
            .ok_or_else(|| Refused::not_found("volume", stored))?
            .1
            .clone())
    }

    /// Refuses while anything reads or changes a VM's disks.
    fn is_at_rest(&self, vm: &VmRecord) -> Result<(), Refused> {
        powered_off(&[vm])?;
        self.permits(Operation::Adopt, vm)
    }
}

pub(super) fn adopt(step: &mut Step<'_>, request: &FindingSelect) -> Result<(), Refused> {
    let state = &*step.state;
    let (storage, data) = state.select(&request.id, "adopted", |it| it.can_adopt)?;
    let stored = match data {
        Data::Volume(stored) | Data::Layer(stored, _) => stored,
        Data::Memory(..) => return Err(Refused::not_found("volume", &request.id)),
        Data::State(vm, epoch) => {
            let vm = life::get(step, vm)?;
            state.is_at_rest(&vm)?;
            matching::use_state(step, vm, storage, Some(epoch));
            return Ok(());
        }
    };
    let Some(mut volume) = state.volume(state.volume_of_stored(stored)).cloned() else {
        let fallback = format!("recovered-{}", stored.0.simple()).parse().ok();
        let name = request.name.clone().or(fallback);
        let name = name.ok_or_else(|| Refused::not_found("volume", stored))?;
        let found = state.found_copy(storage, stored)?;
        return create(step, storage, &found, &name, &Files::default());
    };
    let id = volume.id;
    (state.vms_with(id)).try_for_each(|vm| state.is_at_rest(vm))?;
    state.permits(Operation::Adopt, &volume)?;
    let mut hold = None;
    if let Data::Layer(_, layer) = data {
        volume.files.switch_to(layer);
        if volume.has_failed_with(FaultCode::VolumeUnconfirmed) {
            (volume.phase, volume.condition) = (VolumePhase::Ready, None);
        }
    } else {
        let found = state.found_copy(storage, stored)?;
        let doubt = matching::follow(step, &mut volume, storage, &found)?;
        hold = found.hold().or(doubt);
        step.forget_key_of(KeyOwner::Volume(id));
        step.adopt_volume_key(id, found.key.as_ref());
        (step.state.encryption.alternates).extend((stored != id).then_some(id));
        for vm in Vec::from_iter(step.state.vms_with(id).cloned()) {
            step.assign_vm_key(&vm);
        }
        // The next listing shows the former copy.
        step.state.survey.since = step.revision;
    }
    match hold {
        Some(why) => volumes::fail(step, volume, &why),
        None => step.put_volume(volume),
    }
    volumes::refresh::forget(step, id);
    Ok(())
}

/// Records an unknown volume under its stored ID. `known` is its last recorded tree.
pub(crate) fn adopt_volume(
    step: &mut Step<'_>,
    pool: PoolId,
    stored: VolumeId,
    name: &Name,
    known: &Files,
) -> Result<(), Refused> {
    let found = step.state.found_copy(Storage::Pool(pool), stored)?;
    create(step, Storage::Pool(pool), &found, name, known)
}

fn create(
    step: &mut Step<'_>,
    storage: Storage,
    found: &FoundVolume,
    name: &Name,
    known: &Files,
) -> Result<(), Refused> {
    let id = found.stored;
    Step::fresh(&step.state.volumes, "volume", id.0, name)?;
    // A native snapshot must not get the number of one that the volume already has.
    let is_native = !step.state.pool_properties(storage.pool()).has_chains();
    let last = is_native.then_some((1 << 30) + (step.at.0 % (1 << 29)) as u32);
    let numbered = last.and_then(|it| Files::recovered(&[0], it));
    let (files, doubt) = found.tree(numbered.as_ref().unwrap_or(known))?;
    if found.base.is_some() && storage.pool().is_none() {
        let cause = "the base image of this local linked clone is unknown";
        return Err(Refused::invalid(cause, "restore the volume from a backup"));
    }
    if step.state.deletion_of(storage, Data::Volume(id)).is_some() {
        let cause = format!("the deletion of volume {id} has begun");
        return Err(Refused::wrong_phase(cause, "restore it from a backup"));
    }
    let host = step.state.surveyor(storage).ok_or_else(|| {
        let cause = format!("no host reaches {}", step.state.describe(storage));
        Refused::not_ready(cause, "check the storage and its hosts")
    })?;
    let hold = found.hold().or(doubt);
    step.adopt_volume_key(id, found.key.as_ref());
    step.put_volume(VolumeRecord {
        from_image: found.base,
        cloning: found.base.map_or(Cloning::Full, |_| Cloning::Linked),
        files,
        ..VolumeRecord::recovered(
            id,
            name.clone(),
            (host, storage.pool()),
            found.size,
            hold,
            step.at,
        )
    });
    Ok(())
}

pub(super) fn delete(step: &mut Step<'_>, id: &str) -> Result<(), Refused> {
    let (storage, data) = step.state.select(id, "deleted", |it| it.can_delete)?;
    if let Data::Memory(vm, generation) = data {
        step.state.discard(Obsolete::Memory { vm, generation });
        return Ok(());
    }
    if let Data::Layer(id, layer) = data {
        let mut volume = volumes::get(step, id)?;
        step.state.permits(Operation::DeleteLayer, &volume)?;
        for vm in step.state.vms_with(id) {
            step.state.permits(Operation::DeleteLayer, vm)?;
        }
        volume.files.give_up(layer);
        intents::put_layers(step, volume);
        return Ok(());
    }
    let (request, deletions) = (step.revision, &mut step.state.survey.deletions);
    deletions.retain(|it| (it.storage, it.data) != (storage, data));
    deletions.push(Deletion {
        request,
        storage,
        data,
        problem: None,
    });
    Ok(())
}

pub(super) fn deleted(state: &mut State, request: u64, problem: Option<&String>) {
    let mut all = state.survey.deletions.iter_mut();
    let Some(deletion) = all.find(|it| it.request == request) else {
        return;
    };
    deletion.problem = problem.cloned();
    if problem.is_some() {
        return;
    }
    let (storage, data) = (deletion.storage, deletion.data);
    state.survey.deletions.retain(|it| it.request != request);
    for (_, listing) in state
        .survey
        .listings
        .iter_mut()
        .filter(|it| it.0 == storage)
    {
        listing.volumes.retain(|it| Data::Volume(it.stored) != data);
        listing
            .states
            .retain(|it| Data::State(it.vm, it.epoch) != data);
    }
}
