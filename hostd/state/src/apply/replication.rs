//! Keeps commands away from the objects that replication controls, and advances replication.

use api::ids::{BackupId, BackupTargetId};
use api::names::Ref;

use crate::apply::Command;
use crate::apply::command::Subject;
use crate::jobs::backups::BackupChange;
use crate::jobs::sites::{
    SiteChange, change_replica, ownership, parking, protection, rebuild, runs, sending, standby,
};
use crate::records::sites::SiteStorage;
use crate::records::{Refused, State};
use crate::rules::conflicts::Operation;
use crate::transitions::Step;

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
        Command::Trash { change } => match **change {
            crate::jobs::trash::TrashChange::Delete { object, task, .. } => {
                // No check reads the host.
                let (backup, host) = (BackupId(object.id), api::ids::HostId(object.id));
                check_backup_change(state, &BackupChange::Delete { backup, task, host })
            }
            _ => Ok(()),
        },
        _ => Ok(()),
    }
}

/// Runs after every command. A copy that changed after its final point needs a lasting backup.
fn note_change(step: &mut Step<'_>, command: &Command) {
    for subject in command.subjects(step.state) {
        if let Subject::Changes(vm) = subject {
            change_replica(step, vm, |it| it.sending.is_clean = false);
        }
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
        | BackupChange::ReaderOpen { backup, .. }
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

/// Only recovery runs advance after every command; the rest waits for a [`SiteChange`].
pub(crate) fn proceed(step: &mut Step<'_>, command: &Command) {
    if step.state.sites.paired.is_empty() {
        return;
    }
    note_change(step, command);
    parking::proceed(step);
    let mut now = None;
    if let Command::Site { change } = command {
        now = matches!(**change, SiteChange::Tick).then_some(step.at);
        protection::proceed(step);
        ownership::proceed(step);
        sending::proceed(step);
        standby::proceed(step);
        rebuild::proceed(step);
    }
    runs::proceed(step, now);
}
