//! Creates, grows and deletes volumes, and records what hosts report about them.
//!
//! ```text
//! create ─► Creating ──ready──► Ready ──┐
//!               │                 │     ├──delete──► Deleting ──removed──► gone
//!               └──failed──► Failed◄┘───┘
//! ```
//!
//! A ready volume may grow: `growing_to` is what is wanted, `size` what it surely has. Its bytes are there first, then its
//! VMs know, then the record says so; what is cut off in between is done once more.
//!
//! Any number of VMs may have it read-only, or one VM may write to it.
//!
//! One that is to be a copy of another one has its `original` until it is there: see
//! [`crate::transitions::vms::clone`].
//!
//! A linked clone holds only what differs from its image, and so keeps the image from being deleted as long as it is there.

pub(crate) mod cancellation;
pub mod held;
pub mod on_demand;
pub mod refresh;

use api::FaultCode;
use api::condition::Condition;
use api::ids::{HostId, TaskId, VolumeId};
use api::images::{ImageKind, ImagePhase};
use api::names::Name;
use api::pools::PoolFeature;
use api::tasks::TaskKind;
use api::units::{Mib, Millis};
use api::vms::VmPhase;
use api::volumes::{Cloning, SIZE_MAX, VolumeCreate, VolumePhase, VolumeUpdate};

use crate::records::files::Files;
use crate::records::vms::snapshots::SnapshotAct;
use crate::records::volumes::Original;
use crate::records::{
    self, Fault, Feature, HostRecord, ImageRecord, Outcome, Reason, Refused, Report, State,
    VmRecord, VolumeRecord,
};
use crate::rules::affinity::Burden;
use crate::rules::conflicts::Operation;
use crate::rules::space::Need;
use crate::rules::{folders, legacy, placement};
use crate::transitions::images::not_wanted_gone;
use crate::transitions::moves::mark;
use crate::transitions::pools::luns::{self, LunChoice};
use crate::transitions::pools::{self};
use crate::transitions::{Step, vms};

/// A volume is wanted.
pub(crate) fn create(
    step: &mut Step<'_>,
    id: VolumeId,
    task: TaskId,
    near: HostId,
    spec: &VolumeCreate,
) -> Result<Outcome, Refused> {
    create_on(step, id, task, near, spec, LunChoice::AtLeast(spec.size))
}

/// Like [`create`]; `lun` matters only in an iSCSI pool.
pub(crate) fn create_on(
    step: &mut Step<'_>,
    id: VolumeId,
    task: TaskId,
    near: HostId,
    spec: &VolumeCreate,
    lun: LunChoice,
) -> Result<Outcome, Refused> {
    Step::fresh(&step.state.volumes, "volume", id.0, &spec.name)?;
    if spec.size == Mib(0) || spec.size > SIZE_MAX {
        return Err(Refused::invalid(
            format!(
                "the volume size must be 1 MiB to {SIZE_MAX}, not {}",
                spec.size
            ),
            "choose another size",
        ));
    }
    folders::can_be_made(spec)?;
    let owner = spec.for_vm.as_ref().map(|vm| {
        let found = step.state.vm_ref(vm).map(|it| it.id);
        found.ok_or_else(|| Refused::not_found("VM", vm))
    });
    let created_for = (owner.transpose()?).and_then(|vm| step.state.volume_owner(vm));
    let pool = spec.pool.as_ref();
    let pool = pool.map(|pool| pools::open(step.state, pool)).transpose()?;
    if pool.is_some() && spec.cloning == Cloning::Linked && !step.state.has(Feature::PoolSnapshots)
    {
        return Err(legacy::shared_linked_clone());
    }
    let project = step.state.volumes.project(id.0);
    let has_new_key = step
        .state
        .needs_new_key(spec, pool.map(|pool| pool.id), project)?;
    // All layers of a volume have one key, so a plain image cannot be its base.
    let cloning = match has_new_key {
        true => Cloning::Full,
        false => spec.cloning,
    };
    // By memory, like VMs: volumes that are made one after the other for one VM come to be on one host.
    let (host, from_image) = placement::place(step.state, spec.host.as_ref(), near, |host| {
        if let Some(pool) = pool {
            pool.ready_on(step.state, host.id)?;
        }
        let need = (cloning == Cloning::Full).then(|| Need::volume(spec.size));
        let need = need.map(|need| (pool.map(|pool| pool.id), need));
        step.state.check_space(host.id, need)?;
        let wishes = u32::from(has_new_key && !step.state.has_current_key(host.id));
        let burden = |copies| Burden {
            wishes,
            ..Burden::of(copies)
        };
        let Some(reference) = &spec.from_image else {
            return Ok((burden(0), (host.id, None)));
        };
        let image = step.state.image_ref(reference);
        let image = image.ok_or_else(|| Refused::not_found("image", reference))?;
        fills(step.state, image, host.id, spec.size)?;
        let copies = placement::missing_images(step.state, host.id, [image.id]);
        Ok((burden(copies), (host.id, Some(image.id))))
    })?;
    if spec.cloning == Cloning::Linked && from_image.is_none() {
        return Err(Refused::invalid(
            "a linked clone requires a source image",
            "specify `from_image`, or omit `clone`",
        ));
    }
    let pool = pool.map(|pool| pool.id);
    if spec.cloning == Cloning::Linked {
        step.state.pool_supports(pool, PoolFeature::LinkedClones)?;
    }
    let (bound, lun_size) = luns::bind(step.state, pool, id, lun)?.unzip();
    step.task_begin(task, TaskKind::VolumeCreate, id.0)?;
    if let Some(pool) = bound {
        step.put_pool(pool);
    }
    let volume = VolumeRecord {
        id,
        name: spec.name.clone(),
        host,
        pool,
        size: lun_size.unwrap_or(spec.size),
        moving: None,
        growing_to: None,
        on_demand: None,
        content: Default::default(),
        lineage: None,
        from_image,
        phase: VolumePhase::Creating,
        condition: None,
        task: Some(task),
        created_at: step.at,
        revision: 0,
        kind: spec.kind,
        part: None,
        cloning,
        files: Files::default(),
        original: None,
        created_for,
        flattened: cloning != spec.cloning,
    };
    step.assign_volume_key(&volume, spec.encrypted);
    step.put_volume(volume);
    Ok(Outcome::task(id.0, task))
}

/// The image can fill a volume of this size on this host.
fn fills(state: &State, image: &ImageRecord, host: HostId, size: Mib) -> Result<(), Refused> {
    let name = &image.name;
    if image.kind != ImageKind::Disk {
        return Err(Refused::invalid(
            format!("image `{name}` is not a disk"),
            "choose an image of kind `disk`",
        ));
    }
    if image.phase != ImagePhase::Ready {
        return Err(Refused::not_ready(
            format!("image `{name}` is not ready"),
            "upload the image's content, or wait for the upload to finish",
        ));
    }
    image.reaches(state, host)?;
    if size.bytes().is_some_and(|bytes| bytes < image.disk_bytes()) {
        let least = Mib(image.disk_bytes().div_ceil(1 << 20));
        return Err(Refused::invalid(
            format!("image `{name}` does not fit into {size}"),
            format!("choose a size of at least {least}"),
        ));
    }
    Ok(())
}

/// What became of it. What cannot be true any more is void.
pub(crate) fn observed(
    step: &mut Step<'_>,
    id: VolumeId,
    report: &Report,
) -> Result<Outcome, Refused> {
    let mut volume = get(step, id)?;
    match (volume.phase, report) {
        (VolumePhase::Creating, Report::Progress(progress)) => {
            if let Some(task) = volume.task {
                step.task_progress(task, *progress);
            }
        }
        (VolumePhase::Creating, Report::Ready) => {
            volume.phase = VolumePhase::Ready;
            // A running source deletes its temporary snapshot after the last copy.
            let live = volume.original.take().filter(|it| it.live);
            let source = live.and_then(|it| step.state.sole_user(it.volume));
            if let Some(task) = volume.task.take() {
                step.task_settles(task, Vec::from_iter(source.map(|it| it.0)));
            }
            step.put_volume(volume);
        }
        (VolumePhase::Creating | VolumePhase::Ready, Report::Failed(fault)) => {
            if !vms::import::rollback::volume_failed(step, &volume, fault) {
                let is_cancelled = step.state.is_creation_cancelled(id);
                let reason = Reason::Cancelled
                    .stored(step.state)
                    .filter(|_| is_cancelled);
                let reason = reason.or_else(|| fault.reason.clone());
                fail(
                    step,
                    volume.clone(),
                    &Fault {
                        reason,
                        ..fault.clone()
                    },
                );
                if is_cancelled {
                    cancellation::discard(step, &volume);
                }
            }
        }
        (VolumePhase::Ready, Report::Progress(_) | Report::Ready)
        | (VolumePhase::Failed | VolumePhase::Deleting, _) => {}
    }
    Ok(Outcome::object(id.0))
}

pub(crate) fn fail(step: &mut Step<'_>, mut volume: VolumeRecord, fault: &Fault) {
    let is_live_copy = volume.original.is_some_and(|original| original.live);
    if is_live_copy && vms::clone::live::roll_back(step, &volume, fault) {
        return;
    }
    volume.phase = VolumePhase::Failed;
    volume.growing_to = None;
    volume.condition = Some(fault.condition(step.at));
    if let Some(task) = volume.task.take() {
        step.task_failed(task, fault.error());
    }
    let was_copied = volume.original.take().is_some();
    step.put_volume(volume.clone());
    if was_copied {
        vms::clone::not_copied(step, &volume, fault);
    }
}

/// What a volume held is not known any more: no copy comes of it.
pub(crate) fn fail_copies(step: &mut Step<'_>, original: VolumeId, name: &Name) {
    let fault = Fault::new(
        FaultCode::OriginalChanged,
        format!("source volume `{name}` is no longer in the state that was being copied"),
        "check the source volume's condition, then clone the VM again",
    );
    let copies: Vec<_> = step.state.copies(original).cloned().collect();
    for copy in copies {
        give_up_copy(step, copy, &fault);
    }
}

/// Ends a copy whose source is gone. After a cluster recovery, the former cluster may have completed
/// it. A pool lists only complete copies, so the check of the unseen volume decides.
pub(crate) fn give_up_copy(step: &mut Step<'_>, mut copy: VolumeRecord, fault: &Fault) {
    if !step.state.has(Feature::HeldVolumes) || !copy.is_unseen() || !step.state.is_shared(&copy) {
        return fail(step, copy, fault);
    }
    if let Some(task) = copy.task.take() {
        let mut error = fault.error();
        error.hint = "check the volume: it is usable if the former cluster completed it".to_owned();
        step.task_failed(task, error);
    }
    (copy.phase, copy.original) = (VolumePhase::Ready, None);
    step.put_volume(copy);
}

/// The condition of a volume until its host has checked it.
pub(crate) fn unseen(since: Millis) -> Condition {
    Condition {
        code: FaultCode::VolumeUnseen,
        cause: "the cluster or the pool was restored, so the volume's files may have changed"
            .to_owned(),
        since,
        next:
            "the volume becomes available once its host has reached the pool and checked the files"
                .to_owned(),
        reason: None,
    }
}

/// Volumes in shared pools may have other files than the state says.
pub(crate) fn doubt(step: &mut Step<'_>) {
    pools::block::recovered(step);
    on_demand::recovered(step);
    refresh::recovered(step);
    vms::apply::job::abandon(step);
    let doubtful = |volume: &&VolumeRecord| {
        let alive = matches!(volume.phase, VolumePhase::Creating | VolumePhase::Ready);
        volume.pool.is_some() && alive
    };
    let volumes: Vec<_> = step.state.volumes().filter(doubtful).cloned().collect();
    for mut volume in volumes {
        volume.condition = Some(unseen(step.at));
        step.put_volume(volume);
    }
}

/// Its host has looked at the files of a volume. If they are those that the state knows it is as good as before. Else snapshots
/// were taken or deleted of which the state knows nothing, and to write to it would destroy it.
pub(crate) fn seen(
    step: &mut Step<'_>,
    id: VolumeId,
    overlays: &[u32],
    size: Mib,
    hold: Option<&Fault>,
) -> Result<Outcome, Refused> {
    let mut volume = get(step, id)?;
    if volume.phase != VolumePhase::Ready || !volume.is_unseen() {
        return Ok(Outcome::object(id.0));
    }
    volume.condition = None;
    // The next file may be there already, for a snapshot that is still to be taken or gone back to.
    let comes = |vm: &VmRecord| {
        let has_it = vm.own_volumes().any(|has| has == id);
        let work = vm.snapshots.work.as_ref().filter(|_| has_it);
        work.is_some_and(|work| work.act != SnapshotAct::Delete)
    };
    let next = step.state.vms().any(comes).then(|| volume.files.next());
    if volume.files.are(overlays, next) {
        // The old cluster may have had it grow.
        // The length of a linked clone's file is not its size, which the survey has read.
        let is_length = step.state.has(Feature::HeldVolumes) && volume.linked_to().is_some();
        if size > volume.size && !is_length {
            fail_copies(step, id, &volume.name);
            volume.size = size;
        }
    } else {
        let changed = Fault::new(
            FaultCode::VolumeChanged,
            "the volume's files do not match the recovered state: snapshots were created or deleted later",
            "the files are untouched; power the VM off and run `lqx pool survey`",
        );
        fail(step, volume, &changed);
        return Ok(Outcome::object(id.0));
    }
    let is_written = step.state.vms().any(|vm| {
        matches!(vm.phase, VmPhase::Running | VmPhase::Paused)
            && records::vms::snapshots::written(vm).any(|it| it == id)
    });
    match hold {
        // A VM of the surviving host has never left this copy.
        Some(why) if why.code == FaultCode::VolumeMoved && is_written => {
            volume.moving = Some(mark::removal(&volume, TaskId(id.0)));
            step.put_volume(volume);
        }
        Some(why) => held::hold(step, volume, why),
        None => step.put_volume(volume),
    }
    Ok(Outcome::object(id.0))
}

/// Wanted larger; one step at a time.
pub(crate) fn grow(
    step: &mut Step<'_>,
    id: VolumeId,
    task: TaskId,
    update: &VolumeUpdate,
) -> Result<Outcome, Refused> {
    let mut volume = get(step, id)?;
    let name = &volume.name;
    Refused::if_changed("volume", name, update.revision, volume.revision)?;
    step.state.permits(Operation::Grow, &volume)?;
    step.state.lun_has_size(&volume, update.size)?;
    if !step.state.has(Feature::LiveStorage) && step.state.has_snapshots(&volume) {
        return Err(legacy::resize_with_snapshots(&volume));
    }
    let has_it = |vm: &&VmRecord| vm.volumes().any(|it| it == id);
    for vm in step.state.vms().filter(has_it) {
        step.state.permits(Operation::Grow, vm)?;
    }
    let afar = |vm: &&VmRecord| vm.is_up() && vm.host != volume.host;
    if let Some(vm) = step.state.vms().filter(has_it).find(afar) {
        return Err(Refused::wrong_phase(
            format!(
                "volume `{name}` is in use by VM `{}` on another host",
                vm.name
            ),
            "stop that VM first",
        ));
    }
    if update.size <= volume.size || update.size > SIZE_MAX {
        return Err(Refused::invalid(
            format!(
                "volume `{name}` is {} and can grow up to {SIZE_MAX}; it cannot be resized to {}",
                volume.size, update.size
            ),
            "choose a larger size; volumes cannot shrink",
        ));
    }
    let more = Need::growth(volume.size, update.size);
    let need = volume.linked_to().is_none().then_some((volume.pool, more));
    step.state.check_space(volume.host, need)?;
    step.task_begin(task, TaskKind::VolumeGrow, id.0)?;
    volume.growing_to = Some(update.size);
    volume.task = Some(task);
    step.put_volume(volume);
    Ok(Outcome::task(id.0, task))
}

/// What came of growing. What is not wanted any more is void.
pub(crate) fn grown(
    step: &mut Step<'_>,
    id: VolumeId,
    size: Mib,
    fault: Option<&Fault>,
) -> Result<Outcome, Refused> {
    let mut volume = get(step, id)?;
    if volume.growing_to == Some(size) {
        volume.growing_to = None;
        let task = volume.task.take();
        match (fault, task) {
            (None, task) => {
                volume.size = size;
                if let Some(task) = task {
                    step.task_succeeded(task);
                }
            }
            (Some(fault), Some(task)) => step.task_failed(task, fault.error()),
            (Some(_), None) => {}
        }
        step.put_volume(volume);
    }
    Ok(Outcome::object(id.0))
}

/// What a VM that is up has in shared pools is looked after by its host.
pub(crate) fn follow(step: &mut Step<'_>, vm: &VmRecord) {
    for id in vm.volumes().filter(|_| vm.is_up()) {
        let volume = step.state.volume(id);
        if let Some(volume) = volume.filter(|v| v.pool.is_some() && v.host != vm.host) {
            let mut volume = volume.clone();
            volume.host = vm.host;
            step.put_volume(volume);
        }
    }
}

/// Whether only one host can read the source of a copy, or the UEFI variables copied with it.
fn is_on_one_host(state: &State, original: Original) -> bool {
    let volume = state.volume(original.volume);
    let vm = original.variables.and_then(|it| state.vm(it.of));
    volume.is_some_and(|it| !state.is_shared(it))
        || vm.is_some_and(|it| it.uses_uefi() && state.home_pool(it).is_none())
}

/// Volumes in shared pools whose host is silent or gone are looked after by another one, unless a VM that is up has them: they go
/// with it.
pub(crate) fn hand_over(step: &mut Step<'_>) {
    let state = &step.state;
    let left_alone = |volume: &&VolumeRecord| {
        let mut users = state.usage.volumes.get(&volume.id).into_iter().flatten();
        let used = users.any(|vm| state.vm(*vm).is_some_and(VmRecord::is_up));
        let is_bound = volume.original.is_some_and(|it| is_on_one_host(state, it));
        match state.host(volume.host) {
            Some(host) => !used && !is_bound && !host.is_up() && !state.is_pinned(volume),
            None => !used,
        }
    };
    let next = |volume: &VolumeRecord| {
        let pool = state.pool(volume.pool?)?;
        let has_it = |host: &&HostRecord| pool.ready_on(state, host.id).is_ok();
        let up = || state.compute_hosts().filter(|host| host.is_up());
        let next = up().find(has_it).or_else(|| up().next());
        // Who is gone cannot stay what it was.
        let gone = state.host(volume.host).is_none();
        let next = next.or_else(|| state.compute_hosts().next().filter(|_| gone))?;
        let host = next.id;
        Some(VolumeRecord {
            host,
            ..volume.clone()
        })
    };
    let all = state.volumes().filter(|volume| state.is_shared(volume));
    let changed: Vec<_> = all.filter(left_alone).filter_map(next).collect();
    for volume in changed {
        step.put_volume(volume);
    }
}

/// Refuses while the volume is busy, or a VM outside the trash has it.
pub(crate) fn check_deletable(state: &State, volume: &VolumeRecord) -> Result<(), Refused> {
    let (id, name) = (volume.id, &volume.name);
    state.permits(Operation::DeleteVolume, volume)?;
    if state.deleted_user(id).is_some() {
        return Ok(());
    }
    (state.retainer(id)).map_or(Ok(()), |vm| vm.not_in_snapshots(id))?;
    state.vms_with_volume(id).next().map_or(Ok(()), |vm| {
        Err(Refused::in_use(
            format!("volume `{name}` is attached to VM `{}`", vm.name),
            "detach the volume or delete the VM first",
        ))
    })
}

/// Deletes a volume permanently. A VM in the trash loses it, with the snapshots that include it.
pub(crate) fn delete(step: &mut Step<'_>, id: VolumeId, task: TaskId) -> Result<Outcome, Refused> {
    let mut volume = get(step, id)?;
    check_deletable(step.state, &volume)?;
    if let Some(vm) = step.state.deleted_user(id) {
        // A running purge or merge may be writing to the volume.
        let message = format!("volume `{}` is still being merged", volume.name);
        (step.state.permits(Operation::Update, vm))
            .map_err(|_| Reason::Preparing.refusal(step.state, message))?;
        // The host removes all files and native snapshots that bear the volume's ID.
        volume.files = Files::default();
    }
    step.task_begin(task, TaskKind::VolumeDelete, id.0)?;
    super::trash::kept::let_go(step, id);
    volume.phase = VolumePhase::Deleting;
    volume.task = Some(task);
    step.put_volume(volume);
    Ok(Outcome::task(id.0, task))
}

/// Its bytes are gone.
pub(crate) fn removed(step: &mut Step<'_>, id: VolumeId) -> Result<Outcome, Refused> {
    let volume = get(step, id)?;
    if volume.phase != VolumePhase::Deleting {
        return Err(not_wanted_gone("volume", &volume.name));
    }
    if let Some(task) = volume.task {
        step.task_succeeded(task);
    }
    step.remove_volume(&volume);
    Ok(Outcome::object(id.0))
}

pub(crate) fn get(step: &Step<'_>, id: VolumeId) -> Result<VolumeRecord, Refused> {
    let volume = step.state.volume(id).cloned();
    volume.ok_or_else(|| Refused::not_found("volume", id))
}
