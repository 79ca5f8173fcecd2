//! Backup targets. A target is connecting until its first scan has recorded the repository's ID.

use api::backup_targets::{
    BACKUP_TARGETS_MAX, BANDWIDTH_MAX, BackupLocation, BackupTargetCreate, BackupTargetUpdate,
    OBJECT_LOCK_DAYS_MAX, S3Location,
};
use api::ids::{BackupTargetId, HostId, TaskId};
use api::names::Ref;
use api::pools::PoolKind;

use super::{catalog, history, jobs, restore};
use crate::records::backups::{Access, Job, Notes, TargetRecord, Work};
use crate::records::{Feature, Outcome, Refused, State};
use crate::rules::target_servers::is_inside;
use crate::rules::trash_space::Container;
use crate::transitions::{Step, pools};

/// The longest passphrase, key, URL or prefix, in bytes.
const TEXT_LEN_MAX: usize = 1024;
const CERTIFICATES_LEN_MAX: usize = 64 << 10;

/// A target whose first scan has succeeded.
pub(crate) fn ready<'s>(state: &'s State, reference: &Ref) -> Result<&'s TargetRecord, Refused> {
    let target = state.backup_target_ref(reference);
    let target = target.ok_or_else(|| Refused::not_found("backup target", reference))?;
    match target.repository {
        Some(_) => Ok(target),
        None => Err(Refused::not_ready(
            format!("backup target `{}` is still connecting", target.name),
            "wait for the task to finish",
        )),
    }
}

pub(super) fn create(
    step: &mut Step<'_>,
    id: BackupTargetId,
    task: TaskId,
    host: HostId,
    spec: &BackupTargetCreate,
) -> Result<Outcome, Refused> {
    let targets = &step.state.backups.targets;
    Step::fresh(targets, "backup target", id.0, &spec.name)?;
    if targets.len() >= BACKUP_TARGETS_MAX {
        return Err(Refused::exhausted(
            format!("the limit of {BACKUP_TARGETS_MAX} backup targets has been reached"),
            "remove a target that is no longer needed",
        ));
    }
    let access = Access {
        location: spec.location.clone(),
        passphrase: spec.passphrase.clone(),
    };
    check(step.state, id, &access)?;
    check_undelete(&access.location, spec.undelete_days)?;
    let upload = limit(spec.upload_mib_per_second, None)?;
    let download = limit(spec.download_mib_per_second, None)?;
    let work = Work::Scan {
        access: None,
        undelete_days: spec.undelete_days,
    };
    let outcome = jobs::submit(step, Job::new(task, host, id, work))?;
    let target = TargetRecord {
        id,
        name: spec.name.clone(),
        access,
        repository: None,
        condition: None,
        notes: Notes::default(),
        upload_mib_per_second: upload,
        download_mib_per_second: download,
        ignored_snapshots: 0,
        scanned_at: None,
        pruned_at: None,
        created_at: step.at,
        revision: step.revision,
    };
    step.state.backups.targets.put(target);
    Ok(outcome)
}

/// The stored passphrase may be the only copy, so the scan tests a new one before it is replaced.
pub(super) fn update(
    step: &mut Step<'_>,
    id: BackupTargetId,
    task: TaskId,
    host: HostId,
    update: &BackupTargetUpdate,
) -> Result<Outcome, Refused> {
    let target = ready(step.state, &Ref::Id(id.0))?.clone();
    Refused::if_changed(
        "backup target",
        &target.name,
        update.revision,
        target.revision,
    )?;
    let name = update.name.clone().unwrap_or_else(|| target.name.clone());
    if name != target.name && step.state.backups.targets.named(&name).is_some() {
        return Err(Refused::exists("backup target", name));
    }
    let mut access = target.access.clone();
    access.location = update.location.clone().unwrap_or(access.location);
    access.passphrase = update.passphrase.clone().unwrap_or(access.passphrase);
    check_undelete(&access.location, update.undelete_days)?;
    let upload = limit(update.upload_mib_per_second, target.upload_mib_per_second)?;
    let download = limit(
        update.download_mib_per_second,
        target.download_mib_per_second,
    )?;
    let access = (access != target.access).then(|| Box::new(access));
    if let Some(access) = &access {
        check(step.state, id, access)?;
    }
    let work = Work::Scan {
        access,
        undelete_days: update.undelete_days,
    };
    let outcome = jobs::submit(step, Job::new(task, host, id, work))?;
    change(step, id, |target| {
        target.name = name;
        (target.upload_mib_per_second, target.download_mib_per_second) = (upload, download);
    });
    Ok(outcome)
}

/// 0 removes a limit.
fn limit(requested: Option<u32>, current: Option<u32>) -> Result<Option<u32>, Refused> {
    if requested > Some(BANDWIDTH_MAX) {
        return Err(Refused::invalid(
            format!("a bandwidth limit can be at most {BANDWIDTH_MAX} MiB per second"),
            "use 0 for no limit",
        ));
    }
    Ok(requested.or(current).filter(|limit| *limit > 0))
}

fn check_undelete(location: &BackupLocation, days: Option<u32>) -> Result<(), Refused> {
    match (days, location) {
        (None, _) | (Some(1..=OBJECT_LOCK_DAYS_MAX), BackupLocation::S3(_)) => Ok(()),
        (Some(_), BackupLocation::S3(_)) => Err(Refused::invalid(
            format!("`undelete_days` must be 1 to {OBJECT_LOCK_DAYS_MAX}"),
            "choose a period that begins before the files were deleted",
        )),
        (Some(_), BackupLocation::Nfs { .. }) => Err(Refused::invalid(
            "only an S3 target keeps deleted files",
            "restore the export from a snapshot on the NFS server",
        )),
    }
}

pub(super) fn prune(
    step: &mut Step<'_>,
    id: BackupTargetId,
    task: TaskId,
    host: HostId,
) -> Result<Outcome, Refused> {
    let name = &ready(step.state, &Ref::Id(id.0))?.name;
    if jobs::has_prune(step.state, id) {
        return Err(Refused::wrong_phase(
            format!("backup target `{name}` already has a prune task"),
            "wait for the task to finish",
        ));
    }
    jobs::submit(step, Job::new(task, host, id, Work::Prune))
}

pub(super) fn delete(step: &mut Step<'_>, id: BackupTargetId) -> Result<Outcome, Refused> {
    let state = &*step.state;
    let target = state.backup_target(id);
    let name = &target
        .ok_or_else(|| Refused::not_found("backup target", id))?
        .name;
    if let Some(job) = state.backup_jobs().find(|job| job.target == id) {
        return Err(Refused::in_use(
            format!("backup target `{name}` is used by task {}", job.task),
            "wait for the task to finish, or cancel the task",
        ));
    }
    if let Some(volume) = state.copy_from_target(id) {
        let what = format!("backup target `{name}`");
        return Err(restore::in_use::refusal(&what, volume));
    }
    if let Some(schedule) = (state.backup_schedules()).find(|it| it.spec.target == Ref::Id(id.0)) {
        return Err(Refused::in_use(
            format!(
                "backup target `{name}` is used by schedule `{}`",
                schedule.spec.name
            ),
            "delete the schedule first",
        ));
    }
    if state.configuration_backup().target == Some(id) {
        return Err(Refused::in_use(
            format!("backup target `{name}` receives the configuration backups"),
            "choose another target for them, or disable them",
        ));
    }
    step.may_remove(&format!("backup target `{name}`"), Container::Target(id))?;
    history::detached(step, id);
    remove(step, id);
    Ok(Outcome::object(id.0))
}

pub(crate) fn remove(step: &mut Step<'_>, id: BackupTargetId) {
    step.state.backups.targets.remove(id.0);
    catalog::remove_where(step, |backup| backup.target == id);
}

pub(crate) fn change(step: &mut Step<'_>, id: BackupTargetId, how: impl FnOnce(&mut TargetRecord)) {
    if let Some(mut target) = step.state.backup_target(id).cloned() {
        how(&mut target);
        target.revision = step.revision;
        step.state.backups.targets.put(target);
    }
}

impl Access {
    /// Checks the settings without contacting the location.
    ///
    /// # Errors
    /// A setting is invalid.
    pub fn check(&self) -> Result<(), Refused> {
        if !(1..=TEXT_LEN_MAX).contains(&self.passphrase.0.len()) {
            return Err(Refused::invalid(
                format!("the passphrase must be 1 to {TEXT_LEN_MAX} bytes long"),
                "choose another passphrase",
            ));
        }
        match self.location.clone() {
            BackupLocation::Nfs { server, export } => {
                pools::check(&PoolKind::Nfs { server, export })
            }
            BackupLocation::S3(s3) => check_s3(&s3),
        }
    }
}

fn check(state: &State, id: BackupTargetId, access: &Access) -> Result<(), Refused> {
    access.check()?;
    let is_new = state
        .backup_target(id)
        .is_none_or(|it| it.access.location != access.location);
    if is_new
        && state.has(Feature::NfsAddresses)
        && let Some(pool) = (state.pools()).find(|it| is_inside(&access.location, &it.kind))
    {
        return Err(Refused::invalid(
            format!(
                "the backups would be lost together with pool `{}`, whose export this is",
                pool.name
            ),
            "choose another server, or at least another export",
        ));
    }
    let address = access.location.address();
    let mut others = state.backup_targets().filter(|other| other.id != id);
    match others.find(|other| other.access.location.address() == address) {
        None => Ok(()),
        Some(other) => Err(Refused::in_use(
            format!("backup target `{}` already uses this location", other.name),
            "use that target, or choose another location",
        )),
    }
}

/// The host checks the syntax in detail. No message repeats a value, which may hold a secret.
fn check_s3(s3: &S3Location) -> Result<(), Refused> {
    let secret_key = s3.secret_key.as_ref().map_or("", |it| it.0.as_str());
    let fields = [
        ("endpoint", s3.endpoint.as_str(), 1),
        ("bucket", s3.bucket.as_str(), 1),
        ("prefix", s3.prefix.as_str(), 0),
        ("region", s3.region.as_deref().unwrap_or_default(), 0),
        ("access_key", s3.access_key.as_str(), 1),
        ("secret_key", secret_key, 1),
    ];
    for (field, text, least) in fields {
        if !(least..=TEXT_LEN_MAX).contains(&text.len()) || text.chars().any(char::is_control) {
            return Err(Refused::invalid(
                format!("`{field}` must be one line of {least} to {TEXT_LEN_MAX} bytes"),
                "check the target's settings",
            ));
        }
    }
    let is_http = s3.endpoint.starts_with("https://") || s3.endpoint.starts_with("http://");
    if !is_http || s3.endpoint.contains(['@', '?', '#']) {
        return Err(Refused::invalid(
            "`endpoint` must be an HTTP or HTTPS URL without credentials or a query",
            "use a URL such as `https://s3.example.org`",
        ));
    }
    if s3.object_lock_days > OBJECT_LOCK_DAYS_MAX {
        return Err(Refused::invalid(
            format!("`object_lock_days` can be at most {OBJECT_LOCK_DAYS_MAX}"),
            "choose a shorter period",
        ));
    }
    if s3.ca_certificate.as_ref().map_or(0, String::len) > CERTIFICATES_LEN_MAX {
        return Err(Refused::invalid(
            format!("`ca_certificate` is longer than {CERTIFICATES_LEN_MAX} bytes"),
            "include only the authority that signed the server's certificate",
        ));
    }
    Ok(())
}
