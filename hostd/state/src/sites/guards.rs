//! Keeps requests from starting or changing the objects that replication controls.

use api::condition::Condition;
use api::ids::{BackupId, BackupTargetId, VmId, VolumeId};
use api::names::Ref;
use api::sites::{ReplicaRole, SITE_VMS_MAX};
use api::vms::VmPhase;

use super::{SiteStorage, change_replica, protection};
use crate::apply::Step;
use crate::backups::BackupChange;
use crate::command::Command;
use crate::edits::Edit;
use crate::projects::ProjectChange;
use crate::refused::Refused;
use crate::sdn::SdnChange;
use crate::space::StorageChange;
use crate::state::State;
use crate::templates::TemplateChange;
use crate::vms::VmRecord;
use crate::vms::snapshots::SnapshotAct;

/// Runs before every command. Replication makes its own changes without these commands.
pub(crate) fn check(state: &State, command: &Command) -> Result<(), Refused> {
    if state.sites.paired.is_empty() {
        return Ok(());
    }
    if let Some(vm) = affected_vm(state, command) {
        check_change(state, vm)?;
    }
    match command {
        Command::VmReboot { vm, .. } | Command::VmSuspend { vm, .. } => check_start(state, *vm),
        Command::Project {
            change: ProjectChange::Move { objects, .. },
        } => (objects.iter()).try_for_each(|it| check_change(state, VmId(it.id))),
        Command::HostRemove { host, force: false } => {
            check_storage(state, SiteStorage::Host(*host), "host")
        }
        Command::Backup { change } => check_backup_change(state, change),
        _ => Ok(()),
    }
}

/// Runs after every command. A copy that changed after its final point needs a lasting backup.
pub(super) fn note_change(step: &mut Step<'_>, command: &Command) {
    if let Some(vm) = affected_vm(step.state, command) {
        change_replica(step, vm, |it| it.sending.is_clean = false);
    }
}

/// The VM whose settings or disks a command changes or copies.
fn affected_vm(state: &State, command: &Command) -> Option<VmId> {
    let find = |reference: &Ref| state.vm_ref(reference).map(|vm| vm.id);
    match command {
        Command::VmUpdate { vm, .. }
        | Command::VmClone { of: vm, .. }
        | Command::VmCloudInitSet { vm, .. }
        | Command::VmAnswerFileDelete { vm }
        | Command::VmMediumSet { vm, .. }
        | Command::VmPlug { vm, .. }
        | Command::VmDelete { vm, .. }
        | Command::Storage {
            change: StorageChange::DeleteVm { vm, .. },
        }
        | Command::Sdn {
            change: SdnChange::NicSecurity { vm, .. },
        } => Some(*vm),
        Command::VmSnapshot { vm, act, .. } if *act != SnapshotAct::Delete => Some(*vm),
        Command::VolumeGrow { volume, .. } => sole_user(state, *volume),
        Command::Edit { change } => match &**change {
            Edit::SnapshotTake { vm, .. } => Some(*vm),
            Edit::VmApply(request) => Some(request.vm),
            _ => None,
        },
        Command::Template {
            change: TemplateChange::Create { spec, .. },
            ..
        } => find(spec.vm.as_ref()?),
        Command::Backup { change } => match &**change {
            BackupChange::Create { spec, .. } => find(&spec.vm),
            BackupChange::AttachDisk { spec, .. } => find(&spec.vm),
            BackupChange::Restore { backup, spec, .. } if spec.in_place => {
                Some(state.backup(*backup)?.vm)
            }
            _ => None,
        },
        _ => None,
    }
}

/// Replication never writes to a volume that several VMs share.
fn sole_user(state: &State, volume: VolumeId) -> Option<VmId> {
    let users = state.usage.volumes.get(&volume)?;
    users.first().copied().filter(|_| users.len() == 1)
}

/// Refuses to share a standby's volume with another VM, because that would block its failover.
pub(crate) fn check_attachment(state: &State, vm: VmId, volume: VolumeId) -> Result<(), Refused> {
    let owner = sole_user(state, volume).filter(|it| *it != vm);
    owner.map_or(Ok(()), |owner| check_change(state, owner))
}

/// Refuses a VM that belongs to another site. A start hold only delays the start.
pub(crate) fn check_start(state: &State, vm: VmId) -> Result<(), Refused> {
    let Some((replica, site)) = (state.replica(vm)).and_then(|it| Some((it, state.site(it.site)?)))
    else {
        return Ok(());
    };
    let (relation, hint) = match replica.role {
        ReplicaRole::Source | ReplicaRole::Recovered => return Ok(()),
        ReplicaRole::HandingOver => (
            "is being failed over to",
            "wait for the failover to finish, or cancel it at that site",
        ),
        ReplicaRole::FailedOver => (
            "was failed over to",
            "bring it back with `lqx recovery failback`, or delete this copy",
        ),
        ReplicaRole::Saving => (
            "is becoming a standby for",
            "bring it back with `lqx recovery failback`",
        ),
        ReplicaRole::Standby => (
            "is a standby for",
            "start it with `lqx recovery failover`, or delete it with `lqx site release`",
        ),
    };
    let name = state.replica_name(replica);
    let message = format!("VM `{name}` {relation} site `{}`", site.name);
    Err(Refused::wrong_phase(message, hint))
}

/// Refuses a VM whose disks and settings must match a recovery point.
pub(crate) fn check_change(state: &State, vm: VmId) -> Result<(), Refused> {
    match state.replica(vm).map(|it| it.role) {
        Some(ReplicaRole::FailedOver) => Ok(()),
        _ => check_start(state, vm),
    }
}

fn check_backup_change(state: &State, change: &BackupChange) -> Result<(), Refused> {
    let find = |reference: &Ref| state.backup_target_ref(reference).map(|it| it.id);
    let is_outbound = |target: &BackupTargetId| state.sites().any(|it| it.outbound == *target);
    let sent_to = |id: &BackupId| state.backup(*id).map(|it| it.target).filter(is_outbound);
    let target = match change {
        BackupChange::TargetUpdate { target, .. } => Some(*target),
        BackupChange::TargetPrune { target, .. } => Some(*target).filter(is_outbound),
        BackupChange::TargetDelete { target } => {
            check_storage(state, SiteStorage::Target(*target), "backup target")?;
            Some(*target)
        }
        BackupChange::Create { spec, .. } => find(&spec.target),
        BackupChange::ConfigurationRun { set, .. } => set.target.as_ref().and_then(find),
        BackupChange::ScheduleCreate { spec, .. } | BackupChange::ScheduleUpdate { spec, .. } => {
            find(&spec.target)
        }
        BackupChange::Delete { backup, .. } => {
            check_deletion(state, *backup)?;
            sent_to(backup)
        }
        BackupChange::Update { backup, .. }
        | BackupChange::Verify { backup, .. }
        | BackupChange::Restore { backup, .. }
        | BackupChange::RestoreDisk { backup, .. }
        | BackupChange::AttachDisk { backup, .. } => sent_to(backup),
        _ => None,
    };
    match target.and_then(|it| state.site_of_target(it)) {
        None => Ok(()),
        Some(site) => Err(Refused::in_use(
            format!(
                "the backup target is reserved for replication with site `{}`",
                site.name
            ),
            "use the `lqx site` commands",
        )),
    }
}

fn check_deletion(state: &State, backup: BackupId) -> Result<(), Refused> {
    let owner = state.replicas().find(|replica| {
        let mut points = replica.receiving.points.iter();
        replica.sending.saving == Some(backup) || points.any(|it| it.backup == backup)
    });
    match owner.map(|it| state.replica_name(it)) {
        None => Ok(()),
        Some(name) => Err(Refused::in_use(
            format!("the backup is a recovery point of VM `{name}`"),
            "wait until the point expires, or end the replication with `lqx site release`",
        )),
    }
}

fn check_storage(state: &State, storage: SiteStorage, noun: &str) -> Result<(), Refused> {
    match state.sites().find(|it| it.storage == storage) {
        None => Ok(()),
        Some(site) => Err(Refused::in_use(
            format!(
                "the {noun} stores the recovery points from site `{}`",
                site.name
            ),
            "unpair the site first",
        )),
    }
}

/// Explains why a VM does not start.
pub(crate) fn start_condition(state: &State, vm: &VmRecord) -> Option<Condition> {
    let replica = state.replica(vm.id)?;
    if replica.role == ReplicaRole::FailedOver {
        let refused = check_start(state, vm.id).err()?;
        return Some(Condition {
            code: "failed_over".to_owned(),
            cause: refused.message,
            since: replica.role_since,
            next: refused.hint,
        });
    }
    let site = state.site(replica.site)?;
    let is_held = replica.sending.held_since.is_some() && vm.phase == VmPhase::Starting;
    is_held.then(|| Condition {
        code: "awaits_site".to_owned(),
        cause: format!(
            "site `{}` may have taken over the VM during an outage",
            site.name
        ),
        since: site.contact_at.unwrap_or(replica.role_since),
        next: format!(
            "wait until that site answers; if the VM does not run there, \
             use `lqx site allow-start {}`",
            site.name
        ),
    })
}

/// Explains why a VM that a rule selects is not replicated.
pub(crate) fn limit_condition(state: &State, vm: &VmRecord) -> Option<Condition> {
    let site = protection::due_site(state, vm)?;
    protection::is_full(state, site.id).then(|| Condition {
        code: "not_replicated".to_owned(),
        cause: format!(
            "site `{}` has reached the limit of {SITE_VMS_MAX} VMs",
            site.name
        ),
        since: vm.created_at.max(site.created_at),
        next: "protect fewer VMs".to_owned(),
    })
}
