//! The `lqx site` commands that show or act on replicated VMs.

use std::time::{Duration, Instant};

use api::FaultCode;
use api::client::Client;
use api::ids::SiteId;
use api::names::Ref;
use api::sites::{Replica, ReplicaRole, ReplicaSelection};
use clap::Args;

use super::all_projects;
use crate::commands::backup::LongWait;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Output, cause, duration, joined, note, time, word, yes_no};
use crate::size;
use crate::terminal::confirm;
use crate::waiting::{POLL_EVERY, percent_bar, retry};

/// A problem ends a wait only after this long, because it can be left from an earlier attempt.
const PROBLEM_GRACE: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Site name or ID
    site: Ref,
    /// VM names or IDs [default: all to which the command applies, in all projects]
    #[arg(value_name = "VM")]
    vms: Vec<Ref>,
}

#[derive(Debug, Args)]
pub(crate) struct Override {
    #[command(flatten)]
    selection: Selection,
    /// Proceed even if a VM could then run at both sites
    #[arg(long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

impl Selection {
    fn request(&self, force: bool) -> ReplicaSelection {
        let vms = self.vms.clone();
        ReplicaSelection { vms, force }
    }

    fn describe(&self) -> String {
        match self.vms.is_empty() {
            true => format!("all VMs that are replicated with site {}", self.site),
            false => joined(&self.vms),
        }
    }

    fn contains(&self, replica: &Replica) -> bool {
        let is_named = |vm: &Ref| match vm {
            Ref::Id(id) => *id == replica.vm.0,
            Ref::Name(name) => *name == replica.name,
        };
        self.vms.is_empty() || self.vms.iter().any(is_named)
    }

    async fn replicas(&self, client: &Client) -> Result<Vec<Replica>, Failure> {
        let site = client.site_get(&self.site).await?;
        let mut replicas = all_projects(client).replica_list().await?.items;
        replicas.retain(|replica| replica.site == site.id && self.contains(replica));
        Ok(replicas)
    }
}

pub(super) async fn status(
    client: &Client,
    site: Option<Ref>,
    output: Output,
) -> Result<(), Failure> {
    let mut replicas = client.replica_list().await?.items;
    if let Some(site) = site {
        // Project members can list their replicas, but cannot read the site.
        replicas.retain(|replica| match &site {
            Ref::Id(id) => *id == replica.site.0,
            Ref::Name(name) => *name == replica.site_name,
        });
        if replicas.is_empty() {
            client.site_get(&site).await?;
        }
    }
    // Best effort, because not every user can read the sites.
    let sites = client.site_list().await.map(|list| list.items);
    for site in sites.unwrap_or_default() {
        if let Some(problem) = &site.condition
            && replicas.iter().any(|it| it.site == site.id)
        {
            note(&format!("warning: site {}: {}", site.name, problem.cause));
        }
    }
    print(client, &replicas, output).await
}

pub(super) async fn points(client: &Client, vm: &Ref, output: Output) -> Result<(), Failure> {
    let points = client.recovery_point_list(vm).await?.items;
    if points.is_empty() {
        note("no points in this cluster; they are stored at the site that has the standby");
    }
    let headers = ["id", "taken", "received", "sent", "quiesced", "message"];
    output.list(&points, &headers, |point| {
        vec![
            point.id.to_string(),
            time(point.taken_at),
            time(point.received_at),
            size::bytes(point.sent_bytes),
            yes_no(point.quiesced).to_owned(),
            cause(&point.condition),
        ]
    })
}

pub(super) async fn sync(
    client: &Client,
    selection: &Selection,
    wait: &LongWait,
    output: Output,
) -> Result<(), Failure> {
    let site = client.site_get(&selection.site).await?.id;
    let mut requested = sources(client, site).await?;
    requested.retain(|replica| selection.contains(replica));
    client.site_sync(site, &selection.request(false)).await?;
    if !wait.no_wait {
        // The other site stores a point even if it cannot update its standby.
        let is_done = |it: &Replica| {
            !it.syncing
                && (it.condition.as_ref()).is_none_or(|it| it.code == FaultCode::StandbyFailed)
        };
        wait_until(client, site, requested, wait.timeout, is_done).await?;
    }
    print(client, &selection.replicas(client).await?, output).await
}

pub(super) async fn reprotect(
    client: &Client,
    selection: &Selection,
    force: bool,
    output: Output,
) -> Result<(), Failure> {
    let request = selection.request(force);
    client.site_reprotect(&selection.site, &request).await?;
    print(client, &selection.replicas(client).await?, output).await
}

pub(super) async fn hand_back(
    client: &Client,
    selection: &Selection,
    output: Output,
) -> Result<(), Failure> {
    let request = selection.request(false);
    client.site_hand_back(&selection.site, &request).await?;
    note("next, run `lqx recovery failback --reprotect` at the other site");
    print(client, &selection.replicas(client).await?, output).await
}

pub(super) async fn allow_start(
    client: &Client,
    options: &Override,
    output: Output,
) -> Result<(), Failure> {
    let selection = &options.selection;
    note("a VM that the other site has failed over would run at both sites");
    confirm(
        options.yes,
        &format!("Allow {} to start?", selection.describe()),
    )?;
    let request = selection.request(options.force);
    client.site_allow_start(&selection.site, &request).await?;
    print(client, &selection.replicas(client).await?, output).await
}

pub(super) async fn release(
    client: &Client,
    options: &Override,
    output: Output,
) -> Result<(), Failure> {
    let selection = &options.selection;
    let site = client.site_get(&selection.site).await?;
    let vms = selection.describe();
    let question = format!("Release {vms}? Recovery points and standby VMs are deleted.");
    confirm(options.yes, &question)?;
    let request = selection.request(options.force);
    client.site_release(site.id, &request).await?;
    output.object(&site, "released; `lqx site status` shows what remains")
}

/// The VMs that this cluster replicates to the site.
pub(super) async fn sources(client: &Client, site: SiteId) -> Result<Vec<Replica>, Failure> {
    let mut replicas = all_projects(client).replica_list().await?.items;
    replicas.retain(|replica| replica.site == site && replica.role == ReplicaRole::Source);
    Ok(replicas)
}

/// Waits until each of the sources is done. Fails once none of the remaining ones makes progress.
pub(crate) async fn wait_until(
    client: &Client,
    site: SiteId,
    mut pending: Vec<Replica>,
    timeout: Duration,
    is_done: fn(&Replica) -> bool,
) -> Result<(), Failure> {
    let (bar, total) = (percent_bar("replicating"), pending.len());
    let (began, mut progress_at) = (Instant::now(), Instant::now());
    loop {
        let current = retry(async || sources(client, site).await).await?;
        for replica in &mut pending {
            let Some(found) = current.iter().find(|it| it.vm == replica.vm) else {
                return Err(Failure::Ended(format!(
                    "VM `{}` is no longer replicated from this cluster",
                    replica.name
                )));
            };
            replica.clone_from(found);
        }
        pending.retain(|replica| !is_done(replica));
        if pending.is_empty() {
            bar.finish_and_clear();
            return Ok(());
        }
        let mut percent = (total - pending.len()) * 100;
        for task in pending.iter().filter_map(|replica| replica.task) {
            // The cluster removes a replication task as soon as it succeeds.
            let task = client.task_get(task, None).await;
            percent += task.map_or(0, |task| usize::from(task.progress.0));
        }
        bar.set_position((percent / total) as u64);

        let peer = retry(async || client.site_get(site).await).await?;
        let problems: Option<Vec<String>> = match &peer.condition {
            Some(condition) => Some(vec![format!("site {}: {}", peer.name, condition.cause)]),
            None => (pending.iter())
                .map(|it| Some(format!("{}: {}", it.name, problem(it)?)))
                .collect(),
        };
        // The site's condition can concern only the points that this cluster receives.
        let is_sending = pending.iter().any(|it| it.task.is_some());
        match problems.filter(|_| !is_sending) {
            None => progress_at = Instant::now(),
            Some(_) if progress_at.elapsed() < PROBLEM_GRACE => {}
            Some(problems) => {
                return Err(Failure::Ended(format!(
                    "replication has stalled, and is retried in the background:\n  {}",
                    problems.join("\n  ")
                )));
            }
        }
        if began.elapsed() >= timeout {
            return Err(Failure::Timeout(format!(
                "still replicating {} after {} s; see `lqx site status`",
                joined(pending.iter().map(|replica| &replica.name)),
                timeout.as_secs()
            )));
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}

async fn print(client: &Client, replicas: &[Replica], output: Output) -> Result<(), Failure> {
    let projects = replicas.iter().map(|it| (Kind::Project, it.project.0));
    let names = Names::lookup(client, output, projects).await?;
    let headers = ["vm", "site", "role", "lag", "rpo", "sent", "status"];
    output.list(replicas, &headers, |replica| {
        let mut status = Vec::from_iter(replica.rpo_missed.then(|| "RPO missed".to_owned()));
        status.push(problem(replica).unwrap_or(activity(replica)).to_owned());
        status.extend(
            replica
                .would_not_boot
                .then(|| "WOULD NOT BOOT there".to_owned()),
        );
        let unsupported = Some(joined(&replica.unsupported_settings)).filter(|it| !it.is_empty());
        status.extend(unsupported.map(|it| format!("the other site's version lacks: {it}")));
        let saved = replica.saved_backup;
        status.extend(saved.map(|id| format!("unreplicated writes are in backup {id}")));
        vec![
            names.qualified(replica.project, &replica.name),
            replica.site_name.to_string(),
            word(&replica.role),
            replica.lag_seconds.map(lag).unwrap_or_default(),
            format!("{} min", replica.rpo_minutes),
            replica.sent_bytes.map(size::bytes).unwrap_or_default(),
            status.join("; "),
        ]
    })
}

/// Uses no unit above minutes, so that the lag can be compared with the RPO.
fn lag(seconds: u64) -> String {
    match seconds / 60 {
        0 => duration(seconds),
        minutes => format!("{minutes} min"),
    }
}

fn problem(replica: &Replica) -> Option<&str> {
    if let Some(condition) = &replica.condition {
        return Some(&condition.cause);
    }
    match (replica.role, replica.peer_role) {
        _ if replica.start_held => Some("starts are held until the other site answers"),
        (ReplicaRole::Source, Some(ReplicaRole::FailedOver)) => {
            Some("waiting for `lqx site reprotect` or `lqx recovery failback` at the other site")
        }
        (ReplicaRole::Standby, Some(ReplicaRole::Recovered)) => {
            Some("waiting for `lqx site reprotect` at the other site")
        }
        (ReplicaRole::Standby, None) => Some("the other site no longer replicates this VM"),
        _ => None,
    }
}

fn activity(replica: &Replica) -> &'static str {
    match replica.role {
        ReplicaRole::HandingOver => "shutting down for a planned failover",
        ReplicaRole::FailedOver => "the other site has taken over",
        ReplicaRole::Saving => "backing up this copy",
        ReplicaRole::Recovered if !replica.home => "not replicated; see `lqx site hand-back`",
        ReplicaRole::Recovered => "not replicated; see `lqx site reprotect`",
        ReplicaRole::Source if replica.syncing => "syncing",
        ReplicaRole::Source | ReplicaRole::Standby if replica.point_at.is_none() => {
            "waiting for the first point"
        }
        ReplicaRole::Source => "idle",
        ReplicaRole::Standby if replica.standby_ready => "ready",
        ReplicaRole::Standby => "applying the newest point",
    }
}
