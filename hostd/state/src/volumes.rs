//! A volume's life.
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
//! One that is to be a copy of another one has its `original` until it is there: see [`vms::clone`].
//!
//! A linked clone holds only what differs from its image, and so keeps the image from being deleted as long as it is there.

pub(crate) mod cancellation;
pub mod held;
pub(crate) mod incomplete;
pub mod on_demand;
pub mod refresh;

use std::collections::BTreeSet;

use api::condition::Condition;
use api::folders::VolumeKind;
use api::ids::{HostId, ImageId, PoolId, TaskId, VmId, VolumeId};
use api::images::{ImageKind, ImagePhase};
use api::names::Name;
use api::pools::PoolFeature;
use api::tasks::TaskKind;
use api::units::{Mib, Millis};
use api::vms::VmPhase;
use api::volumes::{Cloning, SIZE_MAX, VolumeCreate, VolumePhase, VolumeUpdate};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::affinity::Burden;
use crate::apply::{Outcome, Step};
use crate::command::{Fault, Report};
use crate::conflicts::Operation;
use crate::files::Files;
use crate::folders;
use crate::hosts::HostRecord;
use crate::images::{self, ImageRecord, not_wanted_gone};
use crate::moves::mark;
use crate::ordering::Gather;
use crate::placement;
use crate::pools;
use crate::pools::luns::{self, LunChoice};
use crate::refused::Refused;
use crate::space::Need;
pub use crate::state::released::VOLUME_OWNERS as LEVEL_OF_OWNERS;
use crate::state::{Feature, State};
use crate::table::Record;
use crate::vms::snapshots::SnapshotAct;
use crate::vms::{self, VmRecord};

/// The condition's code of a volume that an old cluster may have changed after all that this one knows.
const UNSEEN: &str = "volume_unseen";

/// A part of an image that is an image itself: a disk in an OVA.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImagePart {
    /// Where it begins, bytes.
    pub start: u64,
    /// How long it is, bytes.
    pub length: u64,
}

/// What a volume is to be a full copy of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Original {
    /// The volume.
    pub volume: VolumeId,
    /// The file of it that has what is copied, together with those that it lies on.
    pub file: u32,
    /// What comes with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variables: Option<Variables>,
    /// The file belongs to a temporary snapshot of a running VM.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub live: bool,
}

/// UEFI variables that one VM gets of another one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Variables {
    /// The VM that has them.
    pub of: VmId,
    /// As they were at this snapshot of it, by its number.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<u32>,
    /// The VM that gets them.
    pub to: VmId,
}

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRecord {
    /// Its id.
    pub id: VolumeId,
    /// Its name.
    pub name: Name,
    /// The host that holds it; of one in a shared pool, the host that looks after it: that of its VM while one is up.
    pub host: HostId,
    /// The shared pool that it is in; else it is on a disk of its host's own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pool: Option<PoolId>,
    /// Its size.
    pub size: Mib,
    /// The size it is to have, while it grows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub growing_to: Option<Mib>,
    /// The move to another pool, until its second copy has been removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub moving: Option<crate::moves::Move>,
    /// The image it is filled from.
    pub from_image: Option<ImageId>,
    /// Its phase.
    pub phase: VolumePhase,
    /// Why it is not well.
    pub condition: Option<Condition>,
    /// The task that waits for it.
    pub task: Option<TaskId>,
    /// When it was created.
    pub created_at: Millis,
    /// The revision of its last change.
    pub revision: u64,
    /// What it holds.
    #[serde(default, skip_serializing_if = "VolumeKind::is_disk")]
    pub kind: VolumeKind,
    /// Which part of that image, if not all of it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub part: Option<ImagePart>,
    /// What it has of that image.
    #[serde(default, skip_serializing_if = "Cloning::is_full")]
    pub cloning: Cloning,
    /// It was requested as a linked clone, but a move or its encryption made it a full copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub flattened: bool,
    /// The files it consists of.
    #[serde(default, skip_serializing_if = "Files::is_new")]
    pub files: Files,
    /// Only while it is being made.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<Original>,
    /// Set while blocks of the volume are still to be copied from a source.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_demand: Option<on_demand::OnDemand>,
    /// The backup that the volume is known to hold.
    #[serde(default, skip_serializing_if = "refresh::Content::is_empty")]
    pub content: refresh::Content,
    /// The VM for which the volume was created. Unknown below level 5.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created_for: Option<VmId>,
    /// The identity of the disk through restores and at other sites, if it is not the volume's ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lineage: Option<VolumeId>,
}

impl VolumeRecord {
    /// The record of a disk of one layer that was found in storage. `hold` makes it failed.
    pub(crate) fn recovered(
        id: VolumeId,
        name: Name,
        (host, pool): (HostId, Option<PoolId>),
        size: Mib,
        hold: Option<Fault>,
        at: Millis,
    ) -> Self {
        Self {
            id,
            name,
            host,
            pool,
            size,
            growing_to: None,
            on_demand: None,
            content: Default::default(),
            lineage: None,
            created_for: None,
            flattened: false,
            moving: None,
            from_image: None,
            phase: match hold {
                Some(_) => VolumePhase::Failed,
                None => VolumePhase::Ready,
            },
            condition: hold.map(|it| it.condition(at)),
            task: None,
            created_at: at,
            revision: 0,
            kind: VolumeKind::default(),
            part: None,
            cloning: Cloning::Full,
            files: Files::default(),
            original: None,
        }
    }

    /// The image without which it is nothing.
    pub fn linked_to(&self) -> Option<ImageId> {
        self.from_image.filter(|_| self.cloning == Cloning::Linked)
    }

    /// It is on that host's own disk, and goes with it.
    pub fn is_bound_to(&self, host: HostId) -> bool {
        self.pool.is_none() && self.host == host
    }

    /// It was on a disk that is lost. Another host has what there is to say of it.
    pub(crate) fn lost(self, heir: HostId, since: Millis) -> Self {
        Self {
            host: heir,
            pool: None,
            growing_to: None,
            on_demand: None,
            from_image: None,
            part: None,
            cloning: Cloning::Full,
            phase: VolumePhase::Failed,
            condition: Some(Condition {
                code: "volume_lost".to_owned(),
                cause: "the volume was stored on a host that was removed".to_owned(),
                since,
                next: "delete the VM's snapshots, detach the disk, then delete the volume"
                    .to_owned(),
            }),
            task: None,
            original: None,
            ..self
        }
    }

    /// Whether its files may be others than the state knows: nobody uses it before its host has looked at them.
    pub fn is_unseen(&self) -> bool {
        let condition = self.condition.as_ref();
        condition.is_some_and(|condition| condition.code == UNSEEN)
    }

    /// The size it has, or is about to have.
    pub fn wanted_size(&self) -> Mib {
        self.growing_to.unwrap_or(self.size)
    }
}

impl State {
    /// The value of `created_for` for a new volume of this VM.
    pub(crate) fn volume_owner(&self, vm: VmId) -> Option<VmId> {
        (self.has(Feature::VolumeOwners)).then_some(vm)
    }

    /// The hosts that need a local base of this image: those that have a linked clone of it on
    /// local storage, and those that such a clone is migrating to.
    pub fn hosts_with_base(&self, image: ImageId) -> BTreeSet<HostId> {
        let needs_base = |it: &VolumeRecord| {
            it.linked_to() == Some(image) && it.pool.is_none() && it.phase != VolumePhase::Deleting
        };
        let destinations = self.vms().filter_map(|vm| {
            let to = vm.migrations.receiver()?;
            let mut volumes = vm.disks.iter().filter_map(|disk| self.volume(disk.volume));
            volumes.any(needs_base).then_some(to)
        });
        let owners = self.volumes().filter(|it| needs_base(it)).map(|it| it.host);
        owners.chain(destinations).gather()
    }

    /// Whether the files of one of a VM's volumes are still to be looked at.
    pub fn awaits_volume(&self, vm: &VmRecord) -> bool {
        let mut volumes = vm.disks.iter().filter_map(|disk| self.volume(disk.volume));
        volumes.any(VolumeRecord::is_unseen)
    }
}

impl Record for VolumeRecord {
    fn id(&self) -> Uuid {
        self.id.0
    }
    fn name(&self) -> &Name {
        &self.name
    }
}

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
        return Err(Refused::invalid(
            "a linked clone must be on local storage with its image, not in a shared pool",
            "omit `clone` to create a full copy, or omit `pool`",
        ));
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
        let copies = images::missing(step.state, host.id, [image.id]);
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
            volume.original = None;
            if let Some(task) = volume.task.take() {
                step.task_succeeded(task);
            }
            step.put_volume(volume);
        }
        (VolumePhase::Creating | VolumePhase::Ready, Report::Failed(fault)) => {
            if !vms::import::rollback::volume_failed(step, &volume, fault) {
                let is_cancelled = step.state.is_creation_cancelled(id);
                fail(step, volume.clone(), fault);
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
    let fault = Fault {
        code: "original_changed".to_owned(),
        cause: format!("source volume `{name}` is no longer in the state that was being copied"),
        next: "check the source volume's condition, then clone the VM again".to_owned(),
    };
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
        code: UNSEEN.to_owned(),
        cause: "the cluster or the pool was restored, so the volume's files may have changed"
            .to_owned(),
        since,
        next:
            "the volume becomes available once its host has reached the pool and checked the files"
                .to_owned(),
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
        let has_it = vms::snapshots::written(vm).any(|has| has == id);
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
        let changed = Fault {
            code: "volume_changed".to_owned(),
            cause: "the volume's files do not match the recovered state: snapshots were created or deleted later"
                .to_owned(),
            next: "the files are untouched; power the VM off and run `lqx pool survey`".to_owned(),
        };
        fail(step, volume, &changed);
        return Ok(Outcome::object(id.0));
    }
    let is_written = step.state.vms().any(|vm| {
        matches!(vm.phase, VmPhase::Running | VmPhase::Paused)
            && vms::snapshots::written(vm).any(|it| it == id)
    });
    match hold {
        // A VM of the surviving host has never left this copy.
        Some(why) if why.code == mark::MOVED && is_written => {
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
        return Err(Refused::in_use(
            format!("volume `{name}` has snapshots and cannot be resized"),
            "delete the VM's snapshots first",
        ));
    }
    let has_it = |vm: &&VmRecord| vm.disks.iter().any(|disk| disk.volume == id);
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
    let more = Need::volume(Mib(update.size.0 - volume.size.0));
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
    for disk in vm.disks.iter().filter(|_| vm.is_up()) {
        let volume = step.state.volume(disk.volume);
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

/// Wanted gone; not while it is being made, nor while a VM has it.
pub(crate) fn delete(step: &mut Step<'_>, id: VolumeId, task: TaskId) -> Result<Outcome, Refused> {
    let mut volume = get(step, id)?;
    let name = &volume.name;
    step.state.permits(Operation::DeleteVolume, &volume)?;
    let user = step
        .state
        .usage
        .volumes
        .get(&id)
        .and_then(|vms| vms.first());
    if let Some(vm) = user.and_then(|vm| step.state.vm(*vm)) {
        return Err(Refused::in_use(
            format!("volume `{name}` is attached to VM `{}`", vm.name),
            "detach the volume or delete the VM first",
        ));
    }
    step.task_begin(task, TaskKind::VolumeDelete, id.0)?;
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
