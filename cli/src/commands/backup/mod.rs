//! `lqx backup`: VM backups. `lqx cluster backup` saves the cluster configuration.

pub(super) mod configuration;
mod disks;
mod files;
mod restore;
pub(super) mod running;
pub(super) mod schedule;
mod target;

use api::backups::{VmBackup, VmBackupCreate, VmBackupUpdate};
use api::client::Client;
use api::endpoints;
use api::names::Ref;
use api::projects::ObjectKind;
use clap::{ArgGroup, Args, Subcommand};

use super::deletion::{Deletion, Request};
use crate::args::{Wait, seconds, yes_or_no};
use crate::failure::Failure;
use crate::names::{Kind, Names, backup_targets};
use crate::output::{Details, Output, cause, duration, note, time, word, yes_no};
use crate::{size, waiting};

const EXAMPLES: &str = "Examples:
  lqx backup target add nas --nfs nas.example.org:/srv/backups
  lqx backup create web --target nas
  lqx backup restore web-20260301-020000 --name web-copy";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List backups, newest first
    List {
        /// Only backups of this VM, which may have been deleted
        #[arg(long)]
        vm: Option<Ref>,
        /// Only backups on this target
        #[arg(long)]
        target: Option<Ref>,
    },
    /// Show a backup
    Show {
        /// Backup name or ID
        backup: Ref,
    },
    /// Back up a running or stopped VM
    Create(Create),
    /// Restore a backup as a new VM, or in place
    Restore(Box<restore::Restore>),
    /// List the file systems of a backup, or a folder in one
    Files(files::List),
    /// Download a file from a backup, or a folder as an archive
    RestoreFile(files::Restore),
    /// Restore one disk of a backup to a new volume
    RestoreDisk(disks::RestoreDisk),
    /// Attach one disk of a backup to a VM, read-only
    Attach(disks::AttachDisk),
    /// Read all data of a backup and check its integrity
    Verify {
        /// Backup name or ID
        backup: Ref,
        #[command(flatten)]
        wait: LongWait,
    },
    /// Pin or unpin a backup, or change its notes
    #[command(group = ArgGroup::new("change").required(true).multiple(true))]
    Set {
        /// Backup name or ID
        backup: Ref,
        /// Pin the backup, which prevents its deletion and expiry
        #[arg(long, value_name = "yes|no", value_parser = yes_or_no, group = "change")]
        protected: Option<bool>,
        /// One line of text
        #[arg(long, value_name = "TEXT", group = "change")]
        notes: Option<String>,
    },
    /// Move a backup to the trash; other backups are not affected
    Delete {
        /// Backup name or ID
        backup: Ref,
        #[command(flatten)]
        deletion: Deletion,
        #[command(flatten)]
        wait: LongWait,
    },
    /// Manage backup targets (repositories on NFS or S3)
    #[command(subcommand)]
    Target(target::Command),
    /// Manage backup schedules and retention
    #[command(subcommand)]
    Schedule(schedule::Command),
}

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct Create {
    /// VM name or ID
    vm: Ref,
    /// Backup target [default: the only target]
    #[arg(long)]
    target: Option<Ref>,
    /// Read all data instead of the blocks changed since the previous backup
    #[arg(long)]
    full: bool,
    /// Do not freeze the guest's file systems
    #[arg(long)]
    no_quiesce: bool,
    /// One line of text to store with the backup
    #[arg(long, value_name = "TEXT")]
    notes: Option<String>,
    #[command(flatten)]
    wait: LongWait,
}

/// Like [`Wait`], for tasks that can take hours.
#[derive(Debug, Args)]
pub(super) struct LongWait {
    /// Return as soon as the request is accepted
    #[arg(long)]
    pub(super) no_wait: bool,
    /// Maximum time to wait; the task continues after a timeout
    #[arg(long, default_value = "86400", value_name = "SECONDS", value_parser = seconds)]
    pub(super) timeout: std::time::Duration,
}

impl LongWait {
    /// Waits for the task unless `--no-wait` was given, and returns the message to print.
    async fn finish(
        &self,
        client: &Client,
        task: api::ids::TaskId,
        doing: &str,
        done: String,
    ) -> Result<String, Failure> {
        let wait = Wait {
            no_wait: self.no_wait,
            timeout: self.timeout,
        };
        waiting::retry(async || waiting::finish(client, task, &wait, doing).await).await?;
        Ok(wait.outcome(doing, done))
    }
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List { vm, target } => list(client, vm, target, output).await,
        Command::Show { backup } => {
            let backup = client.vm_backup_get(&backup).await?;
            let kinds = [Kind::BackupTarget, Kind::BackupSchedule];
            let names = Names::load(client, output, &kinds).await?;
            output.object(&backup, details(&backup, &names))
        }
        Command::Create(options) => create(client, options, output).await,
        Command::Restore(options) => restore::run(client, *options, output).await,
        Command::Files(options) => files::list(client, options, output).await,
        Command::RestoreFile(options) => files::restore(client, options, output).await,
        Command::RestoreDisk(options) => disks::restore(client, options, output).await,
        Command::Attach(options) => disks::attach(client, options, output).await,
        Command::Verify { backup, wait } => {
            let accepted = client.vm_backup_verify(&backup).await?;
            let what = format!("backup {}", accepted.object.name);
            let (doing, done) = (format!("verifying {what}"), format!("{what} is intact"));
            let text = wait.finish(client, accepted.task, &doing, done).await?;
            output.object(&client.vm_backup_get(accepted.object.id).await?, text)
        }
        Command::Set {
            backup,
            protected,
            notes,
        } => {
            let update = VmBackupUpdate {
                protected,
                notes,
                revision: None,
            };
            let backup = client.vm_backup_update(&backup, &update).await?;
            if backup.protection_pending {
                note("the repository does not have this change yet; check the backup target");
            }
            output.object(&backup, format!("backup {} updated", backup.name))
        }
        Command::Delete {
            backup,
            deletion,
            wait,
        } => {
            let request = Request::new(&endpoints::vm_backup_delete, ObjectKind::Backup, &backup);
            let Some(deletion) = deletion.confirm(client, request, output).await? else {
                return Ok(());
            };
            let removal = deletion.send().await?;
            deletion.note_outcome(removal.id, removal.restorable_until);
            let what = format!("backup {backup}");
            let (doing, done) = (format!("deleting {what}"), format!("{what} deleted"));
            let text = wait.finish(client, removal.task, &doing, done).await?;
            output.object(&removal, text)
        }
        Command::Target(command) => target::run(client, command, output).await,
        Command::Schedule(command) => schedule::run(client, command, output).await,
    }
}

async fn list(
    client: &Client,
    vm: Option<Ref>,
    target: Option<Ref>,
    output: Output,
) -> Result<(), Failure> {
    let mut backups = client.vm_backup_list().await?.items;
    if let Some(target) = target {
        let mut targets = backup_targets(client).await?.into_iter();
        let found =
            targets.find(|it| [Ref::Id(it.id.0), Ref::Name(it.name.clone())].contains(&target));
        let found = found.ok_or_else(|| Failure::not_found("backup target", &target))?;
        backups.retain(|backup| backup.target == found.id);
    }
    // The table of one VM keeps its released columns.
    let columns = if vm.is_some() { 7 } else { 8 };
    if let Some(vm) = vm {
        // A VM may have been renamed or deleted since a backup.
        let vms = client.vm_list().await?.items;
        let current = vms.iter().find(|it| Ref::Name(it.name.clone()) == vm);
        backups.retain(|backup| {
            [Ref::Id(backup.vm.0), Ref::Name(backup.vm_name.clone())].contains(&vm)
                || current.is_some_and(|current| current.id == backup.vm)
        });
    }
    let names = Names::load(client, output, &[Kind::BackupTarget, Kind::Project]).await?;
    let headers = [
        "name", "vm", "target", "state", "size", "added", "message", "time",
    ];
    output.list(&backups, &headers[..columns], |backup| {
        let disks = backup.disks.iter().filter_map(|disk| disk.size.bytes());
        let cells = [
            names.qualified(backup.project, &backup.name),
            backup.vm_name.to_string(),
            names.of(backup.target.0),
            word(&backup.phase),
            size::bytes(disks.sum()),
            (backup.stats.map(|it| size::bytes(it.stored_bytes))).unwrap_or_default(),
            match &backup.condition {
                Some(_) => cause(&backup.condition),
                None => backup.notes.clone(),
            },
            time(backup.created_at),
        ];
        cells[..columns].to_vec()
    })
}

fn details(backup: &VmBackup, names: &Names) -> Details {
    let mut details = Details::of(&backup.name, backup.id);
    details
        .add("State", word(&backup.phase))
        .conditions(&backup.condition)
        .each("Task", backup.task)
        .add("VM", format!("{} ({})", backup.vm_name, backup.vm))
        .add("Target", names.of(backup.target.0))
        .each("Schedule", backup.schedule.map(|id| names.of(id.0)))
        .add("Time", time(backup.created_at))
        .add("Notes", &backup.notes)
        .add("Protected", yes_no(backup.protected))
        .add("Quiesced", yes_no(backup.quiesced));
    for (number, disk) in backup.disks.iter().enumerate() {
        let parts = [disk.name.to_string(), size::mib(disk.size)];
        details.joined(&format!("Disk {number}"), parts);
    }
    details
        .each("Folder", &backup.folders)
        .joined("Networks", &backup.networks)
        .each("Transfer", transfer(backup))
        .each("Verified", backup.verified_at.map(time))
        .each("Boot test", boot_test(backup))
        .each("restic snapshot", &backup.snapshot);
    details
}

fn boot_test(backup: &VmBackup) -> Option<String> {
    let Some(test) = &backup.boot_test else {
        return backup.boot_test_pending.then(|| "pending".to_owned());
    };
    let result = if test.passed { "passed" } else { "failed" };
    Some(format!("{result}, {}: {}", time(test.at), test.message))
}

fn transfer(backup: &VmBackup) -> Option<String> {
    let stats = backup.stats?;
    Some(format!(
        "{}, {} read, {} added in {}",
        if stats.incremental {
            "incremental"
        } else {
            "full"
        },
        size::bytes(stats.read_bytes),
        size::bytes(stats.stored_bytes),
        duration(stats.duration_ms.div_ceil(1000))
    ))
}

/// The given target, or the cluster's only one.
pub(super) async fn target_or_default(
    client: &Client,
    target: Option<Ref>,
) -> Result<Ref, Failure> {
    if let Some(target) = target {
        return Ok(target);
    }
    let problem = match &backup_targets(client).await?[..] {
        [only] => return Ok(Ref::Name(only.name.clone())),
        [] => "there is no backup target; an administrator adds one with `lqx backup target add`",
        _ => {
            "there are several backup targets; choose one with --target from `lqx backup target list`"
        }
    };
    Err(Failure::Usage(problem.to_owned()))
}

async fn create(client: &Client, options: Create, output: Output) -> Result<(), Failure> {
    let request = VmBackupCreate {
        vm: options.vm,
        target: target_or_default(client, options.target).await?,
        full: options.full,
        quiesce: options.no_quiesce.then_some(false),
        notes: options.notes.unwrap_or_default(),
    };
    let accepted = client.vm_backup_create(&request).await?;
    let doing = format!("backing up VM {}", accepted.object.vm_name);
    let done = format!("backup {} created", accepted.object.name);
    let text = (options.wait.finish(client, accepted.task, &doing, done)).await?;
    let backup = client.vm_backup_get(accepted.object.id).await?;
    if backup.freeze_failed {
        note("warning: the guest agent could not freeze; the backup is only crash-consistent");
    }
    match transfer(&backup) {
        Some(transfer) => output.object(&backup, format!("{text}: {transfer}")),
        None => output.object(&backup, text),
    }
}
