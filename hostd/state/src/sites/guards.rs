//! Keeps requests from starting or changing the objects that replication controls.

use api::condition::Condition;
use api::ids::{BackupId, BackupTargetId, VmId, VolumeId};
use api::names::Ref;
use api::sites::{ReplicaRole, SITE_VMS_MAX};
use api::vms::VmPhase;

use super::{SiteStorage, change_replica, protection};
use crate::apply::Step;
use crate::backups::BackupChange;
use crate::command::{Command, Subject};
use crate::conflicts::Operation;
use crate::refused::Refused;
use crate::state::State;
use crate::vms::VmRecord;

/// Runs before every command. Replication makes its own changes without these commands.
pub(crate) fn check(state: &State, command: &Command) -> Result<(), Refused> {
    if state.sites.paired.is_empty() {
        return Ok(());
    }
    for subject in command.subjects(state) {
        match subject {
            Subject::Changes(vm) | Subject::Transfers(vm) => {
                state.permits(Operation::Change, &vm)?
            }
            Subject::Runs(vm) => state.permits(Operation::Run, &vm)?,
            Subject::Scope(_) | Subject::Touches(_) => {}
        }
    }
    match command {
        Command::HostRemove { host, force: false } => {
            check_storage(state, SiteStorage::Host(*host), "host")
        }
        Command::Backup { change } => check_backup_change(state, change),
        _ => Ok(()),
    }
}

/// Runs after every command. A copy that changed after its final point needs a lasting backup.
pub(super) fn note_change(step: &mut Step<'_>, command: &Command) {
    for subject in command.subjects(step.state) {
        if let Subject::Changes(vm) = subject {
            change_replica(step, vm, |it| it.sending.is_clean = false);
        }
    }
}

/// Refuses to share a standby's volume with another VM, because that would block its failover.
pub(crate) fn check_attachment(state: &State, vm: VmId, volume: VolumeId) -> Result<(), Refused> {
    let owner = state.sole_user(volume).filter(|it| *it != vm);
    owner.map_or(Ok(()), |owner| state.permits(Operation::Change, &owner))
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
        let refused = state.permits(Operation::Run, vm).err()?;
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
