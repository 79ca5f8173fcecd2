//! Corrects the records of volumes and VMs from the listings. Nothing here deletes stored data.

use api::FaultCode;
use api::events::Noun;
use api::ids::{VmId, VolumeId};
use api::images::ImagePhase;
use api::pools::PoolKind;
use api::survey::FindingKind;
use api::units::Mib;
use api::vms::VmPhase;
use api::volumes::{Cloning, SIZE_MAX, VolumePhase};
use uuid::Uuid;

use super::snapshots;
use crate::records::files::Files;
use crate::records::intents::Obsolete;
use crate::records::space::Storage;
use crate::records::survey::{Data, FoundVolume};
use crate::records::volumes::moves::VmFilesLocation;
use crate::records::{
    Fault, Feature, Refused, State, VmRecord, VolumeRecord, encryption, state, usage,
};
use crate::rules::{can, space};
use crate::transitions::intents;
use crate::transitions::volumes::{self, held};
use crate::transitions::{self, Step, images};

const NO_COPY: &str = "its host was lost, and the survey has found no copy of its data";

impl FoundVolume {
    /// Why the copy may not be what its guest expects.
    pub(super) fn hold(&self) -> Option<Fault> {
        held::fault(self.is_incomplete, self.mark.as_ref())
    }

    /// The tree of layers, with the reason to hold the volume if that tree is a guess.
    pub(super) fn tree(&self, known: &Files) -> Result<(Files, Option<Fault>), Refused> {
        let is_valid = self.problem.is_none() && (Mib(1)..=SIZE_MAX).contains(&self.size);
        let tree = known.found(&self.layers, self.head).filter(|_| is_valid);
        let (files, is_certain) = tree.ok_or_else(|| {
            let cause = self.problem.as_deref();
            let cause = cause.unwrap_or("its size or its chain of layers is invalid");
            Refused::invalid(
                format!("the stored volume cannot be used: {cause}"),
                "restore its files, then run `lqx pool survey`",
            )
        })?;
        let doubt = (!is_certain).then(|| {
            Fault::new(
                FaultCode::VolumeUnconfirmed,
                "the volume has several branches of layers, and any may be the active one",
                "use the newest with `lqx volume accept`, or see `lqx pool findings`",
            )
        });
        Ok((files, doubt))
    }
}

/// Draws the conclusions that the listings allow by now. Unless the survey has progressed, this
/// looks only at the records that the command has changed.
pub(crate) fn proceed(step: &mut Step<'_>) {
    let tables = &step.state.survey;
    let is_seeking =
        !(tables.volumes.is_empty() && tables.vms.is_empty() && tables.stranded.is_empty());
    let changed = |step: &Step<'_>, noun: Noun| -> Vec<Uuid> {
        step.changes
            .iter()
            .filter(|it| it.noun == noun)
            .map(|it| it.id)
            .collect()
    };
    let progress = match is_seeking {
        true => (step.state.unlisted().count(), step.state.is_surveying()),
        false => (0, false),
    };
    if tables.listings.is_empty() {
        return;
    }
    let is_news = step.state.survey.progress.replace(progress) != Some(progress);
    let mut volumes = changed(step, Noun::Volume);
    if is_news {
        volumes.extend(step.state.survey.volumes.iter().map(|it| it.0));
    }
    for id in volumes.iter().copied().map(VolumeId) {
        if step.state.survey.volumes.contains(&id) && find_volume(step, id) {
            step.state.survey.volumes.remove(&id);
        }
    }
    if is_news && !step.state.survey.stranded.is_empty() && step.state.unlisted().next().is_none() {
        forget_stranded(step);
    }
    let mut vms = changed(step, Noun::Vm);
    if is_news {
        vms.extend(step.state.survey.vms.keys().map(|it| it.0));
    }
    for id in vms.iter().copied().map(VmId) {
        if let Some(reverts) = step.state.survey.vms.get(&id).copied()
            && find_state(step, id, reverts)
        {
            step.state.survey.vms.remove(&id);
        }
    }
    volumes.extend(vms);
    if is_news || !volumes.is_empty() || !changed(step, Noun::Pool).is_empty() {
        prune(step.state, &|id| is_news || volumes.contains(&id));
    }
}

/// Drops the entries that a changed record accounts for.
fn prune(state: &mut State, has_changed: &dyn Fn(Uuid) -> bool) {
    let mut listings = std::mem::take(&mut state.survey.listings);
    listings.retain(|it| space::check_exists(state, it.0).is_ok());
    for (storage, listing) in &mut listings {
        listing.volumes.retain(|it| {
            let is_affected =
                has_changed(it.stored.0) || has_changed(encryption::alternate_id(it.stored).0);
            !is_affected
                || (state.user_of(*storage, it.stored)).is_none_or(VolumeRecord::is_in_doubt)
        });
        listing.states.retain(|it| {
            !has_changed(it.vm.0)
                || state.vm(it.vm).is_none_or(|vm| {
                    let is_newer = it.epoch > vm.migrations.state_epoch
                        && vm.migrations.active.is_none()
                        && state.home_storage(vm) == *storage;
                    is_newer || state.survey.vms.contains_key(&vm.id)
                })
        });
        listing.memory.retain(|it| {
            !has_changed(it.vm.0) || state.is_unclaimed(*storage, Data::Memory(it.vm, it.epoch))
        });
    }
    state.survey.listings = listings;
}

/// A VM that is starting waits for its unseen volumes.
fn has_process(vm: &VmRecord) -> bool {
    vm.is_up() && vm.phase != VmPhase::Starting
}

/// Returns whether the search for a volume has ended.
fn find_volume(step: &mut Step<'_>, id: VolumeId) -> bool {
    let state = &*step.state;
    let volume = state
        .volume(id)
        .filter(|it| it.phase != VolumePhase::Deleting);
    let Some(volume) = volume.filter(|it| it.is_in_doubt()) else {
        return true;
    };
    if state.vms_with(id).any(has_process) {
        return true;
    }
    // A LUN of an iSCSI pool has no ID to list, so its host checks it first.
    let pool = volume.pool.and_then(|it| state.pool(it));
    let is_lun = volume.is_unseen() && pool.is_some_and(|it| matches!(it.kind, PoolKind::Iscsi(_)));
    if is_lun || volume.phase == VolumePhase::Creating || state.listing(volume.storage()).is_none()
    {
        return false;
    }
    // Another pool may have the definition that confirms a snapshot or the active layer.
    let mut copies = state.copies_of(id);
    let has_layers =
        state.has(Feature::SurveyResults) && copies.iter().any(|it| !it.1.layers.is_empty());
    let needs_definition = |vm: &VmRecord| has_layers || !vm.snapshots.taken.is_empty();
    if state.vms_with(id).any(needs_definition) && state.is_surveying() {
        return false;
    }
    if copies.iter().any(|it| it.0 == volume.storage()) {
        copies.retain(|it| it.0 == volume.storage());
    } else if state.is_surveying() || copies.is_empty() {
        return state.unlisted().next().is_none();
    } else if copies.iter().any(|it| it.1.hold().is_none()) {
        copies.retain(|it| it.1.hold().is_none());
    }
    // No host checks the key of a local volume, so only an administrator adopts such a copy.
    let [(storage @ Storage::Pool(_), found)] = copies[..] else {
        return true;
    };
    let (mut volume, found) = (volume.clone(), found.clone());
    let is_moved = storage != volume.storage();
    match follow(step, &mut volume, storage, &found) {
        Ok(doubt) => {
            volume.condition = Some(volumes::unseen(step.at));
            step.put_volume(volume);
            // A held volume skips its host's check of the key.
            if let Some(why) = found.hold().filter(|_| is_moved).or(doubt)
                && transitions::encryption::volume_found(
                    step,
                    id,
                    found.key.as_ref(),
                    found.stored != id,
                )
                .is_ok()
                && let Some(volume) = step.state.volume(id).filter(|it| it.is_unseen()).cloned()
            {
                volumes::fail(step, volume, &why);
            }
        }
        Err(refused) => {
            let fault = Fault::new(FaultCode::VolumeChanged, refused.message, refused.hint);
            volumes::fail(step, volume, &fault);
        }
    }
    true
}

/// Makes a volume's record and snapshots describe `found`. Returns the doubt about its head.
pub(super) fn follow(
    step: &mut Step<'_>,
    volume: &mut VolumeRecord,
    storage: Storage,
    found: &FoundVolume,
) -> Result<Option<Fault>, Refused> {
    let (state, old, id) = (&*step.state, volume.clone(), volume.id);
    let (is_moved, mut found) = (storage != old.storage(), found.clone());
    let stored: Vec<u32> = found.layers.iter().map(|it| it.0).collect();
    let obsolete = |number| Obsolete::Layer { volume: id, number };
    if old.files.all().all(|it| it == 0 || stored.contains(&it)) {
        (found.layers).retain(|it| old.files.has(it.0) || !state.awaits_removal(obsolete(it.0)));
    }
    let defined = snapshots::stored(state, id).map(|it| &it.files);
    let defined = defined.filter(|_| state.has(Feature::SurveyResults));
    let defined = (old.files).stored_instead(defined, &found.layers, found.head);
    let (files, doubt) = found.tree(defined.as_ref().unwrap_or(&old.files))?;
    let host = state.owner_of(storage);
    let is_elsewhere = |vm: &VmRecord| host.is_some_and(|it| it != vm.host);
    let base = found.base.filter(|_| storage.pool().is_none());
    let lacks_base = base.is_some() && (is_moved || old.linked_to().is_none());
    if state.vms_with(id).any(is_elsewhere) || lacks_base {
        return Err(Refused::invalid(
            format!(
                "the copy in {} lacks its VM or its base image there",
                state.describe(storage)
            ),
            "move the VM to that host; a local linked clone cannot be adopted",
        ));
    }
    (volume.pool, volume.host) = (storage.pool(), host.unwrap_or(old.host));
    (volume.phase, volume.condition, volume.files) = (VolumePhase::Ready, None, files);
    // The image of a linked clone grows only when its VM next starts.
    volume.size = found.size.max(found.base.map_or(Mib(0), |_| old.size));
    volume.growing_to = old.growing_to.map(|it| it.max(volume.size));
    if found.base.is_some() != old.linked_to().is_some() {
        volume.flattened = found.base.is_none();
        volume.cloning = found.base.map_or(Cloning::Full, |_| Cloning::Linked);
        volume.from_image = found.base.or(old.from_image);
    }
    let is_rewritten = is_moved || found.stored != state.stored_id(id);
    let vms: Vec<VmRecord> = state.vms_with(id).cloned().collect();
    // An intent for an absent layer would delete it if it returned with a restored pool.
    let is_spent = |it: &Obsolete| matches!(*it, Obsolete::Layer { volume: of, number } if of == id && (!stored.contains(&number) || volume.files.has(number)));
    let spent: Vec<Obsolete> = state.obsolete().filter(is_spent).collect();
    intents::removed(step, &spent);
    step.put_volume(volume.clone());

    let mut changes = Vec::new();
    if is_moved {
        changes.push("had moved here".to_owned());
        step.touch_pool(old.pool);
        step.touch_pool(volume.pool);
    }
    if volume.size != old.size {
        changes.push(format!("has {} instead of {}", volume.size, old.size));
    }
    if volume.files != old.files {
        let [now, before] = [&volume.files, &old.files].map(|it| it.chain(it.head()));
        changes.push(format!("has the layers {now:?} instead of {before:?}"));
    }
    if !changes.is_empty() {
        volumes::fail_copies(step, id, &old.name);
        let detail = format!("the volume {}", changes.join(", and "));
        note(step, storage, old.name.as_str(), detail);
    }
    for vm in vms
        .into_iter()
        .filter(|_| is_rewritten || volume.files != old.files)
    {
        if (step.state.survey.vms.insert(vm.id, vm.snapshots.reverts)).is_none() {
            step.state.survey.since = step.revision;
        }
        follow_snapshots(step, vm, &old.files, volume);
    }
    *volume = volumes::get(step, id)?;
    Ok(doubt)
}

/// Keeps the snapshots that the new layers confirm. The layers of the others become inherited.
fn follow_snapshots(step: &mut Step<'_>, mut vm: VmRecord, old: &Files, volume: &VolumeRecord) {
    if let Some(work) = vm.snapshots.work.take() {
        vm.tasks.retain(|it| *it != work.task);
        let cause = "the VM's stored disks differ from those that the task began with";
        let error = Refused::wrong_phase(cause, "check the VM's snapshots");
        step.task_failed(work.task, error.into());
    }
    let (mut frozen, mut gone) = (Vec::new(), Vec::new());
    for snapshot in &mut vm.snapshots.taken {
        let proven = snapshots::layer(step.state, snapshot, volume);
        let is_replaced = |file: &u32| !volume.files.has(*file);
        transitions::survey::remember_overlays_in(snapshot, volume.id, old, is_replaced);
        for disk in snapshot
            .disks
            .iter_mut()
            .filter(|it| it.volume == volume.id)
        {
            let file = old.frozen_in(disk.file, &volume.files).or(proven);
            match file.filter(|it| old.has(disk.file) && !frozen.contains(it)) {
                Some(file) => disk.file = file,
                None => gone.push(snapshot.name.clone()),
            }
            frozen.extend(file);
        }
    }
    // A detached volume leaves the VM with its last snapshot.
    let own = Vec::from_iter(vm.own_volumes());
    for name in gone {
        vm.snapshots.unlink(&name);
        vm.snapshots.taken.retain(|it| it.name != name);
        let detail = format!("storage does not confirm snapshot `{name}`, which has left the VM");
        note(step, volume.storage(), vm.name.as_str(), detail);
    }
    for id in own {
        let disks = vm.snapshots.taken.iter().flat_map(|it| &it.disks);
        let frozen = Vec::from_iter(disks.filter(|it| it.volume == id).map(|it| it.file));
        if let Some(mut volume) = step.state.volume(id).cloned() {
            volume.files.inherit_all_but(&frozen);
            step.put_volume(volume);
        }
    }
    step.put_vm(vm);
}

/// Returns whether the search for a VM's UEFI variables and TPM state has ended.
fn find_state(step: &mut Step<'_>, id: VmId, reverts: u32) -> bool {
    let state = &*step.state;
    let vm = state.vm(id).filter(|it| it.snapshots.reverts == reverts);
    let Some(vm) = vm.filter(|it| !has_process(it)) else {
        return true;
    };
    let (home, mut found) = (state.home_storage(vm), state.states_of(id));
    let is_sought = (vm.disks.iter()).any(|it| state.survey.volumes.contains(&it.volume));
    if state.listing(home).is_none() || (is_sought && state.is_surveying()) {
        return false;
    }
    let is_at_home = found.iter().any(|it| it.0 == home);
    let has_firmware = vm.tpm || vm.uses_uefi();
    if !is_at_home && state.is_surveying() {
        return !has_firmware && vm.files_location.is_none();
    }
    found.retain(|it| it.0 == home || (!is_at_home && it.0 == Storage::of(it.0.pool(), vm.host)));
    let Some((storage, epoch)) = found.iter().min().copied() else {
        let has_ended = state.unlisted().next().is_none();
        if has_ended && has_firmware && vm.generation % state::LEAP > 0 {
            let (name, detail) = (vm.name.clone(), "no UEFI variables or TPM state were found");
            note(
                step,
                home,
                name.as_str(),
                format!("{detail}; the VM starts with blank ones"),
            );
        }
        return has_ended;
    };
    let has_epochs = state.has_state_volumes(storage.pool());
    let is_recorded =
        is_at_home && !has_epochs || found.contains(&(home, vm.migrations.state_epoch));
    // States in several locations raise the alert for stray states instead.
    if !is_recorded && found.iter().all(|it| it.0 == storage) {
        let vm = vm.clone();
        use_state(step, vm, storage, has_epochs.then_some(epoch));
    }
    true
}

pub(super) fn use_state(
    step: &mut Step<'_>,
    mut vm: VmRecord,
    storage: Storage,
    epoch: Option<u64>,
) {
    let (pool, since) = (storage.pool(), step.at);
    if storage != step.state.home_storage(&vm) {
        vm.files_location = Some(VmFilesLocation { pool, since });
    }
    vm.migrations.state_epoch = epoch.unwrap_or(vm.migrations.state_epoch);
    let detail = "the VM uses the UEFI variables and TPM state that were found here";
    note(step, storage, vm.name.as_str(), detail.to_owned());
    step.put_relocated_vm(vm);
}

/// Removes the records of lost hosts' volumes and VMs of which no storage has a copy.
fn forget_stranded(step: &mut Step<'_>) {
    let mut lost = std::mem::take(&mut step.state.survey.stranded);
    let state = &*step.state;
    let is_gone = |id: VolumeId| {
        state.volume(id).is_some_and(VolumeRecord::is_mismatched) && state.copies_of(id).is_empty()
    };
    lost.retain(|it| is_gone(*it));
    let vms = state.vms().filter(|vm| {
        let is_idle = vm.tasks.is_empty() && state.unread(vm).is_ok();
        vm.volumes().any(|it| lost.contains(&it)) && vm.volumes().all(is_gone) && is_idle
    });
    let vms = vms.filter(|vm| !state.outlives_its_host(vm) && can::delete_data(state, vm).is_ok());
    for vm in vms.cloned().collect::<Vec<_>>() {
        step.note_deletion(vm.id.0, NO_COPY);
        step.remove_vm(vm.id);
        lost.extend(vm.volumes());
        for id in usage::images(&vm) {
            if let Some(image) = step.state.image(id).cloned()
                && image.phase == ImagePhase::Failed
                && images::check_unused(step.state, &image).is_ok()
            {
                images::vanish(step, &image);
            }
        }
    }
    for id in lost {
        let is_used = step.state.vms_with(id).next().is_some();
        if let Some(volume) = step.state.volume(id).filter(|_| !is_used).cloned() {
            step.note_deletion(id.0, NO_COPY);
            step.remove_volume(&volume);
        }
    }
}

fn note(step: &mut Step<'_>, storage: Storage, subject: &str, detail: String) {
    let mut change = (step.state).finding(FindingKind::Changed, storage, subject, detail);
    change.id = format!("change-{}", step.state.survey.changes.len() + 1);
    step.state.survey.changes.push(change);
}
