//! Derives the risks of VMs from their settings, snapshots and backups. Only dismissals are stored.

use std::collections::{BTreeMap, BTreeSet};

use api::ids::VmId;
use api::names::Name;
use api::risks::{Risk, RiskKind};
use api::units::{Bytes, Millis};
use api::vms::VmPhase;

use crate::records::backups::BackupRecord;
use crate::records::schedules::Lifetime;
use crate::records::space::{DAY_MS, bytes};
use crate::records::vms::snapshots::{SnapshotRecord, written};
use crate::records::{State, VmRecord};

/// A weekly schedule has a day to finish.
const BACKUP_DAYS_MAX: u64 = 8;
const SNAPSHOT_DAYS_MAX: u64 = 3;
/// The time that a guest has to boot and start its agent.
const AGENT_WITHIN_MS: u64 = 5 * 60_000;
const GIB: u64 = 1 << 30;

/// A message, and the snapshots that it is about.
type Finding = Option<(String, Vec<Name>)>;

impl State {
    /// The risks of `vms`. Only a VM's host knows whether it `lacks_agent`.
    pub fn risks(
        &self,
        vms: &[&VmRecord],
        lacks_agent: &dyn Fn(VmId) -> bool,
        now: Millis,
    ) -> Vec<Risk> {
        let mut newest = BTreeMap::<VmId, &BackupRecord>::new();
        // A backup that is dated in the future must not hide that later ones are missing.
        for backup in (self.live_backups()).filter(|it| it.created_at.0 <= now.0 + DAY_MS) {
            if backup.is_intact() && self.site_of_target(backup.target).is_none() {
                let known = newest.entry(backup.vm).or_insert(backup);
                if known.created_at < backup.created_at {
                    *known = backup;
                }
            }
        }
        let mut scheduled = BTreeSet::new();
        for schedule in self.backup_schedules().filter(|it| !it.spec.paused) {
            scheduled.extend(self.scheduled_vms(schedule).iter().map(|vm| vm.id));
        }
        let mut all = Vec::new();
        // A standby is a copy of a VM that another site protects.
        for vm in vms.iter().filter(|vm| self.is_schedulable(vm)) {
            let unprotected = vm.is_up().then(|| self.unprotected(vm)).flatten();
            let has_booted = vm.phase == VmPhase::Running
                && (self.started_at(vm.id)).is_none_or(|at| at.0 + AGENT_WITHIN_MS <= now.0);
            let silent = (has_booted && lacks_agent(vm.id)).then(|| {
                "no guest agent responds, so snapshots and backups are only crash-consistent".into()
            });
            let plain = |message: Option<String>| message.map(|it| (it, Vec::new()));
            let backup = no_backup(
                vm,
                newest.get(&vm.id).copied(),
                now,
                scheduled.contains(&vm.id),
            );
            for (kind, finding) in [
                (RiskKind::NoBackup, plain(backup)),
                (RiskKind::NoHa, plain(unprotected)),
                (RiskKind::OldSnapshots, old_snapshots(vm, now)),
                (RiskKind::LargeSnapshots, self.large_snapshots(vm)),
                (RiskKind::NoAgent, plain(silent)),
                (RiskKind::PendingChanges, plain(self.pending_risk(vm))),
                (RiskKind::PlainDisk, plain(self.plain_disk(vm))),
                (RiskKind::StorageAccess, plain(self.storage_exposure(vm))),
            ] {
                if let Some((message, snapshots)) = finding {
                    let project = self.vms.project(vm.id.0);
                    let mut risk = Risk::new(kind, vm.id, vm.name.clone(), project, message);
                    risk.snapshots = snapshots;
                    risk.dismissed = vm.dismissed_risks.contains(&kind);
                    all.push(risk);
                }
            }
        }
        all
    }

    fn large_snapshots(&self, vm: &VmRecord) -> Finding {
        vm.volumes().find_map(|id| {
            let mut snapshots = visible(vm).filter(|it| it.includes(id)).peekable();
            snapshots.peek()?;
            let (volume, used) = (self.volume(id)?, self.used_bytes(id).unwrap_or(0));
            let size = bytes(volume.size.0);
            // Without overlay files, only what exceeds the size is known to belong to snapshots.
            let taken = match volume.files.is_one() {
                true => used.saturating_sub(size),
                false => self.overlay_bytes(id).max(used.saturating_sub(size)),
            };
            let message = format!("the snapshots of `{}` take {}", volume.name, Bytes(taken));
            let names = snapshots
                .filter(|it| is_unmanaged(it))
                .map(|it| it.name.clone());
            (taken >= (size / 4).clamp(GIB, 50 * GIB)).then(|| (message, names.collect()))
        })
    }

    fn plain_disk(&self, vm: &VmRecord) -> Option<String> {
        written(vm).find(|it| self.is_encrypted(*it))?;
        let plain = self.volume(written(vm).find(|it| !self.is_encrypted(*it))?)?;
        Some(format!(
            "disk `{}` is not encrypted, unlike others",
            plain.name
        ))
    }

    fn pending_risk(&self, vm: &VmRecord) -> Option<String> {
        let pending = self.pending_view(vm);
        let waiting = || "changes wait for the VM's next start".to_owned();
        let failure = pending.failures.into_iter().next();
        failure.or_else(|| (!pending.changes.is_empty()).then(waiting))
    }
}

fn no_backup(
    vm: &VmRecord,
    last: Option<&BackupRecord>,
    now: Millis,
    is_scheduled: bool,
) -> Option<String> {
    let days = last.map(|it| now.0.saturating_sub(it.created_at.0) / DAY_MS);
    let found = match days {
        _ if vm.disks.is_empty() => return None,
        Some(..BACKUP_DAYS_MAX) => {
            let last = last?;
            let folder = vm
                .folders
                .iter()
                .find(|it| !last.contains_folder(&it.tag))?;
            format!("the last backup lacks the shared folder `{}`", folder.tag)
        }
        Some(days) => format!("the last backup is {days} days old"),
        None => "the VM has no backup".to_owned(),
    };
    Some(match is_scheduled {
        true => format!("{found}, although a schedule includes it"),
        false => format!("{found}, and no active schedule includes it"),
    })
}

fn old_snapshots(vm: &VmRecord, now: Millis) -> Finding {
    let days = |it: &SnapshotRecord| now.0.saturating_sub(it.taken_at.0) / DAY_MS;
    let old = || visible(vm).filter(|it| is_unmanaged(it) && days(it) >= SNAPSHOT_DAYS_MAX);
    let oldest = old().next()?;
    let message = format!("snapshot `{}` is {} days old", oldest.name, days(oldest));
    Some((message, old().map(|it| it.name.clone()).collect()))
}

/// A remedy leaves alone the snapshots that have an expiry or belong to a schedule.
fn is_unmanaged(snapshot: &SnapshotRecord) -> bool {
    snapshot.lifetime == Lifetime::default()
}

/// The snapshots that users have taken and can delete.
fn visible(vm: &VmRecord) -> impl Iterator<Item = &SnapshotRecord> {
    (vm.snapshots.taken.iter())
        .filter(|it| !it.hidden && !it.temporary && !it.dropped && !it.is_expiring_undo_point())
}
