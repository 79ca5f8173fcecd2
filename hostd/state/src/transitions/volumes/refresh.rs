//! Refreshes: instant restores onto a volume that holds all or part of another backup.
//!
//! A refresh is an [on-demand copy](on_demand) whose presence map starts with the unchanged
//! blocks present. Each has its own map, and can replace an unfinished one at any time.

use std::fmt;

use api::ids::{BackupId, HostId, VmId, VolumeId};
use api::units::Mib;
use api::volumes::VolumePhase;
use serde::{Deserialize, Serialize};

use super::on_demand::{self, CopyReport};
use crate::records::vms::snapshots::SnapshotAct;
use crate::records::volumes::on_demand::{
    BackupDisk, Base, Content, OnDemand, Origin, Refresh, RefreshId,
};
use crate::records::{Outcome, Refused, State, VmRecord, VolumeRecord};
use crate::rules::conflicts::Operation;
use crate::rules::space::Need;
use crate::transitions::Step;

const CAUSE_CHARS_MAX: usize = 300;

/// Identifies an on-demand copy. Its text is part of the names of the copy's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CopyKey {
    /// The volume.
    pub volume: VolumeId,
    /// `None` for the import or restore that created the volume.
    pub refresh: Option<RefreshId>,
}

impl From<VolumeId> for CopyKey {
    fn from(volume: VolumeId) -> Self {
        let refresh = None;
        Self { volume, refresh }
    }
}

impl fmt::Display for CopyKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.refresh {
            Some(id) => write!(f, "{}.{}-{}", self.volume, id.revision, id.at.0),
            None => write!(f, "{}", self.volume),
        }
    }
}

/// A host's report on a refresh.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct RefreshReport {
    /// The volume.
    pub volume: VolumeId,
    /// The refresh.
    pub id: RefreshId,
    /// The reporting host.
    pub host: HostId,
    /// The report.
    pub report: CopyReport,
    /// Why the base could not be used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub full_copy_cause: Option<String>,
}

impl VolumeRecord {
    /// Identifies the volume's incomplete copy.
    pub fn copy_key(&self) -> Option<CopyKey> {
        Some(CopyKey {
            volume: self.id,
            refresh: self.on_demand.as_ref()?.refresh.map(|it| it.id),
        })
    }

    fn is_refreshable(&self) -> bool {
        matches!(self.phase, VolumePhase::Creating | VolumePhase::Ready)
    }

    /// The disk that the volume holds or is being refreshed to, until a guest can write to it.
    pub fn target_backup(&self) -> Option<BackupDisk> {
        let target = self.content.target.filter(|_| self.is_refreshable());
        target.map(|(disk, _)| disk)
    }

    /// The disk that the volume holds completely.
    pub fn held_backup(&self) -> Option<BackupDisk> {
        self.target_backup().filter(|_| self.on_demand.is_none())
    }

    /// The backups that the current copy reads, or that spare a refresh a full copy.
    pub fn pinned_backups(&self) -> impl Iterator<Item = BackupId> + use<> {
        let source = self.on_demand.as_ref().and_then(|it| match it.origin {
            Origin::Backup { backup, .. } => Some(backup),
            Origin::Import { .. } => None,
        });
        let base = self.base().map(|it| it.disk.backup);
        let pinned = [source, base.filter(|_| base != source)];
        let is_needed = self.is_refreshable();
        pinned.into_iter().flatten().filter(move |_| is_needed)
    }

    fn base(&self) -> Option<Base> {
        let unfinished = match &self.on_demand {
            // Neither a copier nor a guest writes before the map is committed.
            Some(copy) if !copy.has_map => return copy.refresh?.base,
            Some(copy) => Some(copy.refresh?.id),
            None => None,
        };
        let (disk, size) = self.content.target?;
        Some(Base {
            disk,
            size,
            unfinished,
        })
    }

    /// The record at the start of a refresh to a disk of `size`. `None` if none is needed.
    pub fn retargeted(&self, vm: VmId, to: BackupDisk, size: Mib, id: RefreshId) -> Option<Self> {
        let (size, old) = (size.max(self.size), self.on_demand.as_ref());
        if self.content.target == Some((to, size)) && old.is_none_or(|it| !it.is_halted) {
            return None;
        }
        let was_growing = old.and_then(|it| it.refresh).is_some_and(|it| it.must_grow);
        let refresh = Some(Refresh {
            id,
            base: self.base(),
            must_grow: size > self.size || was_growing,
        });
        let BackupDisk { backup, disk } = to;
        let copy = OnDemand::new(vm, Origin::Backup { backup, disk });
        Some(Self {
            size,
            on_demand: Some(OnDemand { refresh, ..copy }),
            content: Content {
                target: Some((to, size)),
                full_copy_cause: None,
            },
            ..self.clone()
        })
    }
}

fn disk_size(state: &State, BackupDisk { backup, disk }: BackupDisk) -> Result<Mib, Refused> {
    let stored = state.backup(backup).and_then(|it| it.stored.as_ref());
    let stored = stored.ok_or_else(|| Refused::not_found("backup", backup))?;
    let found = stored.contents.disks.get(disk as usize);
    found.map(|it| it.size).ok_or_else(|| {
        let message = format!("backup {backup} has no disk {disk}");
        Refused::invalid(message, "choose another backup")
    })
}

/// A volume that belongs to the stopped VM alone, and that no operation is reading or changing.
fn idle_volume(state: &State, vm: VmId, id: VolumeId) -> Result<&VolumeRecord, Refused> {
    let vm = state.vm(vm).ok_or_else(|| Refused::not_found("VM", vm))?;
    let volume = (state.volume(id)).ok_or_else(|| Refused::not_found("volume", id))?;
    let name = &volume.name;
    state.permits(Operation::Refresh, vm)?;
    state.files_usable(vm)?;
    if vm.state_on_disk().is_some() {
        return Err(Refused::wrong_phase(
            format!("VM `{}` has saved memory", vm.name),
            "power the VM off first",
        ));
    }
    let users = state.usage.volumes.get(&id).into_iter().flatten();
    if !users.eq([&vm.id]) {
        return Err(Refused::in_use(
            format!("volume `{name}` is not a disk of VM `{}` alone", vm.name),
            "attach the volume to this VM only",
        ));
    }
    if !volume.is_refreshable() {
        return Err(Refused::wrong_phase(
            format!("volume `{name}` has failed or is being deleted"),
            "check the volume's condition",
        ));
    }
    state.permits(Operation::Refresh, volume)?;
    Ok(volume)
}

/// Checks that [`retarget`] would succeed.
pub(crate) fn check(
    state: &State,
    vm: VmId,
    volume: VolumeId,
    to: BackupDisk,
) -> Result<(), Refused> {
    let (volume, size) = (idle_volume(state, vm, volume)?, disk_size(state, to)?);
    if (volume.on_demand.as_ref()).is_some_and(|it| matches!(it.origin, Origin::Import { .. })) {
        volume.is_complete()?;
    }
    if size <= volume.size {
        return Ok(());
    }
    state.lun_has_size(volume, size)?;
    let more = Need::growth(volume.size, size);
    let need = volume.linked_to().is_none().then_some((volume.pool, more));
    state.check_space(volume.host, need)
}

/// Replaces the content of a stopped VM's volume with a backup's disk. The VM may start at once.
///
/// The record's new revision discards the volume's changed-block tracking.
pub(crate) fn retarget(
    step: &mut Step<'_>,
    vm: VmId,
    volume: VolumeId,
    to: BackupDisk,
) -> Result<(), Refused> {
    check(step.state, vm, volume, to)?;
    let (revision, at, size) = (step.revision, step.at, disk_size(step.state, to)?);
    let volume = super::get(step, volume)?;
    if let Some(volume) = volume.retargeted(vm, to, size, RefreshId { revision, at }) {
        step.put_volume(volume);
    }
    Ok(())
}

/// Records that a volume equals a backup. The VM must have been stopped since before that backup.
pub(crate) fn declare(
    step: &mut Step<'_>,
    vm: VmId,
    volume: VolumeId,
    held: BackupDisk,
) -> Result<(), Refused> {
    let mut volume = idle_volume(step.state, vm, volume)?.clone();
    volume.is_complete()?;
    volume.content.target = Some((held, disk_size(step.state, held)?.min(volume.size)));
    step.put_volume(volume);
    Ok(())
}

/// Applies a report. It is void if another refresh has replaced this one.
pub(crate) fn observed(step: &mut Step<'_>, report: &RefreshReport) -> Result<Outcome, Refused> {
    let key = CopyKey {
        volume: report.volume,
        refresh: Some(report.id),
    };
    let mut volume = super::get(step, key.volume)?;
    if let Some(cause) = &report.full_copy_cause
        && volume.copy_key() == Some(key)
    {
        volume.content.full_copy_cause = Some(cause.chars().take(CAUSE_CHARS_MAX).collect());
        step.put_volume(volume);
    }
    on_demand::observed(step, key, report.host, &report.report)
}

/// Forgets what a VM's volumes hold as soon as its guest or a snapshot revert can change them.
pub(crate) fn vm_changed(step: &mut Step<'_>, vm: &VmRecord) {
    let work = vm.snapshots.work.as_ref();
    if vm.is_up() || work.is_some_and(|it| it.act == SnapshotAct::Revert) {
        for disk in &vm.disks {
            forget(step, disk.volume);
        }
    }
}

/// After a recovery of the cluster, the former cluster may have written to any volume.
pub(super) fn recovered(step: &mut Step<'_>) {
    let volumes: Vec<VolumeId> = step.state.volumes().map(|it| it.id).collect();
    for volume in volumes {
        forget(step, volume);
    }
}

/// Forgets what a volume holds, which unpins that backup.
pub(crate) fn forget(step: &mut Step<'_>, id: VolumeId) {
    let volume = step.state.volume(id);
    if let Some(mut volume) = volume.filter(|it| it.content.target.is_some()).cloned() {
        volume.content.target = None;
        step.put_volume(volume);
    }
}
