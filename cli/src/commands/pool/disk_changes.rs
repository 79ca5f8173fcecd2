//! `lqx pool add-disk`, `remove-disk` and `replace-disk`.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use api::client::{Client, ClientError};
use api::ids::TaskId;
use api::names::Ref;
use api::pools::replicated::{
    COPIES, DISK_BYTES_MIN, DiskChoice, FailureDomain, PoolDisk, PoolDiskPhase, PoolDisksChange,
    ReplicationPlan, ReplicationPlanRequest,
};
use api::pools::{Pool, PoolKind};
use api::tasks::TaskPhase;
use clap::{Args, Subcommand};

use super::replication::{Reporter, plural};
use super::{disk_names, lvm_disks, plan};
use crate::args::seconds;
use crate::failure::Failure;
use crate::output::{Output, joined, note, word};
use crate::waiting::{percent_bar, retry};

const POLL: Duration = Duration::from_secs(2);

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Add disks to a replicated pool, or to an LVM pool that is not mirrored
    #[command(
        name = "add-disk",
        after_help = "Examples:
  lqx pool add-disk fast host-1:eui.01a3
  lqx pool add-disk fast --all-blank-disks --host host-4"
    )]
    Add(Add),
    /// Move the data off disks of a replicated pool, then erase and release them
    #[command(
        name = "remove-disk",
        after_help = "Examples:
  lqx pool remove-disk fast host-1:eui.01a3
  lqx pool remove-disk fast --host host-4"
    )]
    Remove(Remove),
    /// Replace a disk of a replicated pool or an LVM mirror; the old disk is erased once its data has moved
    #[command(
        name = "replace-disk",
        after_help = "Examples:
  lqx pool replace-disk fast host-1:eui.01a2 host-1:eui.01a3"
    )]
    Replace(Replace),
}

#[derive(Debug, Args)]
pub(crate) struct Add {
    /// Pool name or ID
    pool: Ref,
    /// Disks to add, from `lqx pool disks`
    #[arg(
        value_name = "HOST:ID",
        value_delimiter = ',',
        required_unless_present = "all_blank_disks"
    )]
    disks: Vec<String>,
    /// Add every blank disk
    #[arg(long, conflicts_with = "disks")]
    all_blank_disks: bool,
    /// With --all-blank-disks: add only this host's disks
    #[arg(long, conflicts_with = "disks")]
    host: Option<Ref>,
    /// Destroy the existing data on this disk; repeatable
    #[arg(long, value_name = "HOST:ID", value_delimiter = ',')]
    erase: Vec<String>,
    /// Only show the plan
    #[arg(long)]
    dry_run: bool,
    /// Accept the plan without a prompt
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    wait: LongWait,
}

#[derive(Debug, Args)]
pub(crate) struct Remove {
    /// Pool name or ID
    pool: Ref,
    /// Disks to remove, from `lqx pool show`
    #[arg(
        value_name = "HOST:ID",
        value_delimiter = ',',
        required_unless_present = "host"
    )]
    disks: Vec<String>,
    /// Remove all disks of this host
    #[arg(long, conflicts_with = "disks")]
    host: Option<Ref>,
    /// Cancel the removal and keep the disks
    #[arg(long)]
    cancel: bool,
    #[command(flatten)]
    wait: LongWait,
}

#[derive(Debug, Args)]
pub(crate) struct Replace {
    /// Pool name or ID
    pool: Ref,
    /// Disk to remove, as HOST:ID from `lqx pool show`
    old: String,
    /// Disk to add, as HOST:ID from `lqx pool disks`
    new: String,
    /// Destroy the existing data on the new disk, which this must name
    #[arg(long, value_name = "HOST:ID")]
    erase: Option<String>,
    #[command(flatten)]
    wait: LongWait,
}

/// Like [`crate::args::Wait`], without a default limit: moving data can take hours.
#[derive(Debug, Args)]
struct LongWait {
    /// Return as soon as the request is accepted
    #[arg(long)]
    no_wait: bool,
    /// Maximum time to wait; the task continues after a timeout [default: no limit]
    #[arg(long, value_name = "SECONDS", value_parser = seconds)]
    timeout: Option<Duration>,
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::Add(options) => add(client, options, output).await,
        Command::Remove(options) => remove(client, options, output).await,
        Command::Replace(options) => replace(client, options, output).await,
    }
}

/// The disks of a replicated pool.
fn replicated_disks(pool: &Pool) -> Result<Vec<PoolDisk>, Failure> {
    match &pool.replication {
        Some(status) => Ok(status.disks.clone()),
        None => Err(Failure::Usage(format!(
            "pool {} is not a replicated pool",
            pool.name
        ))),
    }
}

async fn add(client: &Client, options: Add, output: Output) -> Result<(), Failure> {
    let pool = client.pool_get(&options.pool).await?;
    let change = if let PoolKind::LvmThin(lvm) = &pool.kind {
        if options.all_blank_disks || options.dry_run {
            let text = "--all-blank-disks and --dry-run apply only to replicated pools";
            return Err(Failure::Usage(text.to_owned()));
        }
        lvm_disks::change(client, lvm, &options.disks, &options.erase, None).await?
    } else {
        let planned = plan_addition(client, &pool, &options).await?;
        if options.dry_run {
            return output.object(&planned, plan::text(&planned));
        }
        PoolDisksChange {
            add: plan::confirm(&planned, &format!("extend pool {}", pool.name), options.yes)?,
            ..PoolDisksChange::default()
        }
    };
    let what = plural(change.add.len(), "disk");
    let texts = [format!("adding {what}"), format!("{what} added")];
    apply(client, &pool, &change, &options.wait, texts, output).await
}

async fn plan_addition(
    client: &Client,
    pool: &Pool,
    options: &Add,
) -> Result<ReplicationPlan, Failure> {
    let present = replicated_disks(pool)?;
    let mut disks = disk_names::choices(&options.disks, &options.erase)?;
    if let Some(host) = &options.host {
        disks = blank_disks(client, host, &present).await?;
    }
    let request = ReplicationPlanRequest {
        all_blank_disks: options.all_blank_disks && options.host.is_none(),
        disks,
        ..ReplicationPlanRequest::default()
    };
    let planned = client.pool_plan(&request).await?;
    if planned.disks.is_empty() {
        return Err(no_blank_disks("the cluster"));
    }
    Ok(planned)
}

/// The disks of one host that the server would choose as blank disks.
async fn blank_disks(
    client: &Client,
    host: &Ref,
    present: &[PoolDisk],
) -> Result<Vec<DiskChoice>, Failure> {
    let host = client.host_get(host).await?;
    // A failed disk that is being removed can be replaced by a disk with the same ID.
    let taken: Vec<_> = present
        .iter()
        .filter(|it| it.host == host.id && it.phase != PoolDiskPhase::Removing)
        .collect();
    let disks = client.host_disk_list(host.id).await?.items.into_iter();
    let choices: Vec<_> = disks
        .filter(|it| it.unusable.is_none() && it.disk.blank && !it.disk.removable)
        .filter(|it| it.disk.size_bytes >= DISK_BYTES_MIN)
        .filter_map(|it| it.id)
        .filter(|id| !taken.iter().any(|it| it.disk == *id))
        .map(|disk| DiskChoice {
            host: Ref::Id(host.id.0),
            disk,
            erase: false,
        })
        .collect();
    match choices.is_empty() {
        true => Err(no_blank_disks(&format!("host {}", host.name))),
        false => Ok(choices),
    }
}

fn no_blank_disks(place: &str) -> Failure {
    Failure::Ended(format!(
        "{place} has no unused blank disk of at least 4 GiB; see `lqx pool disks`"
    ))
}

async fn remove(client: &Client, options: Remove, output: Output) -> Result<(), Failure> {
    let pool = client.pool_get(&options.pool).await?;
    let present = replicated_disks(&pool)?;
    let mut disks: Vec<&PoolDisk> = match &options.host {
        Some(host) => disk_names::on_host(&present, host)?,
        None => Vec::new(),
    };
    for text in &options.disks {
        disks.push(disk_names::find(&present, text, options.cancel)?);
    }
    if options.cancel {
        disks.retain(|disk| disk.phase == PoolDiskPhase::Removing);
    }
    let names = joined(disks.iter().copied().map(disk_names::name));
    let ids: BTreeSet<_> = disks.iter().map(|disk| disk.id).collect();
    let mut change = PoolDisksChange::default();
    if !options.cancel {
        change.remove.extend(ids);
        let texts = [format!("removing {names}"), format!("{names} removed")];
        return apply(client, &pool, &change, &options.wait, texts, output).await;
    }
    if ids.is_empty() {
        return Err(Failure::Ended(
            "none of these disks is being removed".to_owned(),
        ));
    }
    change.keep.extend(ids);
    let accepted = client.pool_disks_change(pool.id, &change).await?;
    output.object(
        &accepted.object,
        format!("pool {} keeps {names}", pool.name),
    )
}

async fn replace(client: &Client, options: Replace, output: Output) -> Result<(), Failure> {
    let Replace { old, new, wait, .. } = &options;
    let (disks, erase) = (std::slice::from_ref(new), options.erase.as_slice());
    let pool = client.pool_get(&options.pool).await?;
    let change = if let PoolKind::LvmThin(lvm) = &pool.kind {
        lvm_disks::change(client, lvm, disks, erase, Some(old.as_str())).await?
    } else {
        let present = replicated_disks(&pool)?;
        PoolDisksChange {
            add: disk_names::choices(disks, erase)?,
            remove: vec![disk_names::find(&present, old, false)?.id],
            ..PoolDisksChange::default()
        }
    };
    let texts = [
        format!("replacing {old} with {new}"),
        format!("{old} replaced with {new}"),
    ];
    apply(client, &pool, &change, wait, texts, output).await
}

/// Requests the change, waits for it, and prints `done`; or with `--no-wait`, `doing`.
async fn apply(
    client: &Client,
    pool: &Pool,
    change: &PoolDisksChange,
    wait: &LongWait,
    [doing, done]: [String; 2],
    output: Output,
) -> Result<(), Failure> {
    let accepted = client.pool_disks_change(pool.id, change).await?;
    let what = format!("pool {}", pool.name);
    if wait.no_wait {
        if let Some(cause) = blocked_removal(client, &accepted.object).await? {
            note(&format!("warning: {cause}"));
        }
        let text = format!("{what}: {doing} in the background; see `lqx pool show`");
        return output.object(&accepted.object, text);
    }
    note(&format!("{what}: {doing}"));
    if !change.remove.is_empty() {
        note(
            "Moving the data can take hours. Interrupting this command does not stop it; \
             `lqx pool remove-disk --cancel` does.",
        );
    }
    follow(client, pool, change, accepted.task, wait.timeout).await?;
    let pool = retry(async || client.pool_get(pool.id).await).await?;
    output.object(&pool, format!("{what}: {done}"))
}

/// Waits for the task and reports the pool's progress. Fails if a requested removal cannot finish.
async fn follow(
    client: &Client,
    pool: &Pool,
    change: &PoolDisksChange,
    task: TaskId,
    timeout: Option<Duration>,
) -> Result<(), Failure> {
    let what = format!("pool {}", pool.name);
    let (started, bar) = (Instant::now(), percent_bar(&what));
    let (mut reporter, mut has_warned) = (Reporter::default(), false);
    let result: Result<(), Failure> = loop {
        let seen = retry(async || client.task_get(task, Some(POLL)).await).await?;
        bar.set_position(u64::from(seen.progress.0));
        match seen.phase {
            TaskPhase::Running => {}
            TaskPhase::Succeeded => break Ok(()),
            TaskPhase::Failed { error } => break Err(ClientError::TaskFailed(error).into()),
        }
        let now = retry(async || client.pool_get(pool.id).await).await?;
        if let Some(status) = &now.replication {
            for line in reporter.news(status) {
                bar.suspend(|| note(&format!("{what}: {line}")));
            }
        }
        match blocked_removal(client, &now).await? {
            Some(cause) if !change.remove.is_empty() => break Err(Failure::Ended(cause)),
            Some(cause) if !has_warned => {
                bar.suspend(|| note(&format!("warning: {cause}")));
                has_warned = true;
            }
            _ => {}
        }
        if let Some(limit) = timeout.filter(|limit| started.elapsed() >= *limit) {
            break Err(Failure::Timeout(format!(
                "{what}: task {task} is still running after {} s",
                limit.as_secs()
            )));
        }
    };
    bar.finish_and_clear();
    result
}

/// Explains a removal that waits because the remaining disks cannot hold three separate copies.
async fn blocked_removal(client: &Client, pool: &Pool) -> Result<Option<String>, Failure> {
    let Some(status) = &pool.replication else {
        return Ok(None);
    };
    let removing = status
        .disks
        .iter()
        .filter(|it| it.phase == PoolDiskPhase::Removing);
    let removing = joined(removing.map(disk_names::name));
    if removing.is_empty() {
        return Ok(None);
    }
    let remaining = status
        .disks
        .iter()
        .filter(|it| !matches!(it.phase, PoolDiskPhase::Removing | PoolDiskPhase::Failed));
    let hosts: BTreeSet<_> = remaining.map(|disk| disk.host).collect();
    let domains = match status.failure_domain {
        FailureDomain::Host => hosts.len(),
        FailureDomain::Zone => {
            let members = retry(async || client.host_list().await).await?.items;
            let members = members.iter().filter(|host| hosts.contains(&host.id));
            members
                .map(|host| &host.zone)
                .collect::<BTreeSet<_>>()
                .len()
        }
    };
    let domain = word(&status.failure_domain);
    Ok((domains < COPIES).then(|| {
        format!(
            "the removal of {removing} cannot finish until a disk is added: three copies need \
             three {domain}s, and the remaining disks are in {domains}. Add a disk in another \
             {domain} with `lqx pool add-disk`; the removal then continues by itself"
        )
    }))
}
