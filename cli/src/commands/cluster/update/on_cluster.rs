//! Starts and follows an update that the cluster runs by itself.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use api::client::{Client, ClientError};
use api::cluster_update::{
    ClusterUpdate, ClusterUpdateHost, ClusterUpdatePhase as Phase, ClusterUpdatePlan,
    ClusterUpdateStart, HostUpdatePhase,
};
use api::{ApiError, ErrorCode};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, sleep};

use super::Update;
use crate::commands::host::plan::Plan;
use crate::failure::Failure;
use crate::output::{Output, joined, note, word};
use crate::waiting::{bytes_bar, retry};

const POLL: Duration = Duration::from_secs(1);
/// Long enough for three boots of an unhealthy version and one of the previous version.
const BOOT_WITHIN: Duration = Duration::from_secs(2700);

pub(super) fn is_active(status: &ClusterUpdate) -> bool {
    matches!(status.phase, Phase::Running | Phase::Paused)
}

/// Performs the flags that take no file.
pub(super) async fn control(
    client: &Client,
    options: &Update,
    output: Output,
) -> Result<(), Failure> {
    let status = if options.status {
        client.cluster_update_get().await
    } else if options.pause {
        client.cluster_update_pause().await
    } else if options.resume {
        client.cluster_update_resume().await
    } else {
        client.cluster_update_discard().await
    }?;
    let phase = match status.cancelled {
        true => "cancelled".to_owned(),
        false => word(&status.phase),
    };
    let mut lines = vec![match &status.image {
        Some(image) => format!("update to {}: {phase}", image.version),
        None => "no system image is stored".to_owned(),
    }];
    lines.extend(status.task.map(|task| format!("task: {task}")));
    lines.extend(status.hosts.iter().map(|host| describe(&status, host)));
    lines.extend(status.error.iter().map(explain));
    output.object(&status, lines.join("\n"))
}

pub(super) async fn run(
    client: &Client,
    options: &Update,
    file: &Path,
    status: ClusterUpdate,
    output: Output,
) -> Result<(), Failure> {
    let (sha256, len) = checksum(file)?;
    let has_image = |it: &ClusterUpdate| it.image.as_ref().is_some_and(|it| it.sha256 == sha256);
    if is_active(&status) {
        if !has_image(&status) {
            return Err(in_progress());
        }
        if !options.dry_run {
            note("following the update in progress, which keeps its original options");
            return follow(client, status, output).await;
        }
        note("this update is in progress with its original options, which the plan ignores");
    } else {
        // An upload also makes the hosts retry, and replaces a copy on an unreachable host.
        let hosts = retry(async || client.cluster_update_plan().await)
            .await?
            .hosts;
        let is_verified = hosts
            .iter()
            .all(|it| !it.verifying && it.image_error.is_none());
        if !(has_image(&status) && status.phase == Phase::Ready && is_verified) {
            retry(async || upload(client, file, len).await).await?;
        }
    }
    note("waiting for the hosts to verify the image");
    let plan = loop {
        let plan = retry(async || client.cluster_update_plan().await).await?;
        if !plan.hosts.iter().any(|it| it.verifying) {
            break plan;
        }
        sleep(POLL).await;
    };
    let stored = retry(async || client.cluster_update_get().await).await?;
    if !has_image(&stored) {
        return Err(Failure::Ended(
            "the uploaded image was replaced or discarded; see `lqx cluster update --status`"
                .to_owned(),
        ));
    }
    let version = stored.image.map(|it| it.version).unwrap_or_default();
    show_plan(&plan, &version, options, output)?;
    if options.dry_run {
        return Ok(());
    }
    let request = ClusterUpdateStart {
        sha256: sha256.clone(),
        reboot: options.reboot,
        restart_vms: options.restart_vms,
        evacuation_timeout_seconds: Some(options.timeout.as_secs() as u32),
        backup_timeout_seconds: Some(options.backup_timeout.as_secs() as u32),
    };
    // A request whose reply was lost may have started the update.
    let start = async || match client.cluster_update_get().await {
        Ok(now) if now.task.is_some() && has_image(&now) => Ok(now),
        Ok(_) => client.cluster_update_start(&request).await,
        Err(error) => Err(error),
    };
    follow(client, retry(start).await?, output).await
}

fn in_progress() -> Failure {
    Failure::Ended("another update is in progress; see `lqx cluster update --status`".to_owned())
}

/// Whether the file is the image that the cluster has stored.
pub(super) fn is_stored(status: &ClusterUpdate, file: &Path) -> Result<bool, Failure> {
    let (sha256, _) = checksum(file)?;
    Ok(status.image.as_ref().is_some_and(|it| it.sha256 == sha256))
}

/// The file's SHA-256 and length.
fn checksum(file: &Path) -> Result<(String, u64), Failure> {
    let mut digest = Sha256::new();
    let len = std::fs::File::open(file).and_then(|mut it| std::io::copy(&mut it, &mut digest));
    let len = len.map_err(Failure::reading(file))?;
    let sha256 = format!("{:x}", digest.finalize());
    Ok((sha256, len))
}

async fn upload(client: &Client, file: &Path, len: u64) -> Result<ClusterUpdate, Failure> {
    let source = tokio::fs::File::open(file)
        .await
        .map_err(Failure::reading(file))?;
    let bar = bytes_bar(len, "uploading");
    let progress = bar.clone();
    let progress = Box::new(move |sent| progress.set_position(sent));
    let sent = client
        .cluster_update_upload(source, len, Some(progress))
        .await;
    bar.finish_and_clear();
    Ok(sent?)
}

/// A dry run fails if the plan has a blocker.
fn show_plan(
    plan: &ClusterUpdatePlan,
    version: &str,
    options: &Update,
    output: Output,
) -> Result<(), Failure> {
    let order: Vec<_> = plan.hosts.iter().map(|host| &host.name).collect();
    let mut lines = vec![
        format!("Version: {version}"),
        format!("Update order: {}", joined(&order)),
    ];
    let (mut plans, mut blockers) = (Vec::new(), Vec::new());
    for host in &plan.hosts {
        let (name, count) = (&host.name, host.vms.len());
        let forced = options.reboot.then_some("--reboot was given");
        let reason = host
            .reboot_reason
            .as_deref()
            .or(forced)
            .filter(|_| !host.up_to_date);
        let error = host
            .image_error
            .as_ref()
            .or(reason.and(host.evacuation_error.as_ref()));
        let line = match (error, reason) {
            (Some(error), _) => format!("{name}: {}", explain(error)),
            _ if host.up_to_date => format!("{name}: up to date"),
            (_, Some(reason)) => format!("{name}: reboot, because {reason}"),
            (_, None) => format!("{name}: live update; {count} running VM(s) stay on the host"),
        };
        blockers.extend(error.map(|_| Failure::Ended(line.clone())));
        lines.push(line);
        match &host.evacuation {
            Some(vms) if reason.is_some() => {
                let plan = Plan::new(name.clone(), vms.clone());
                lines.push(plan.text());
                blockers.extend(plan.check().err().filter(|_| !options.restart_vms));
                plans.push(plan);
            }
            Some(_) => plans.push(Plan::new(name.clone(), Vec::new())),
            None if reason.is_some() && error.is_none() => lines.push(format!(
                "No other host is available: {count} running VM(s) restart with the host."
            )),
            None => {}
        }
    }
    if options.reboot || plan.hosts.iter().any(|it| it.reboot_reason.is_some()) {
        lines.push("Each plan assumes the current placement; a VM may move more than once.".into());
    }
    lines.extend(plan.warnings.iter().map(|it| format!("warning: {it}")));
    if !options.dry_run {
        note(&lines.join("\n"));
        return Ok(());
    }
    let object =
        json!({ "order": order, "plans": plans, "warnings": plan.warnings, "hosts": plan.hosts });
    output.object(&object, lines.join("\n"))?;
    blockers.into_iter().next().map_or(Ok(()), Err)
}

async fn follow(client: &Client, mut status: ClusterUpdate, output: Output) -> Result<(), Failure> {
    let task = status.task.ok_or_else(in_progress)?;
    note(&format!(
        "task {task} continues if you interrupt this command"
    ));
    let (mut shown, mut phase) = (BTreeMap::new(), Phase::Running);
    loop {
        if std::mem::replace(&mut phase, status.phase) != Phase::Paused && phase == Phase::Paused {
            note("the update is paused; continue it with `lqx cluster update --resume`");
        }
        for host in status
            .hosts
            .iter()
            .filter(|it| it.phase != HostUpdatePhase::Pending)
        {
            let line = describe(&status, host);
            if shown.insert(host.id, line.clone()).as_ref() != Some(&line) {
                note(&line);
            }
        }
        if !is_active(&status) {
            break;
        }
        let next = poll(client).await?;
        if next.task == Some(task) {
            status = next;
            continue;
        }
        // Either this host is catching up, or another upload has replaced the finished update.
        match client.task_wait(task, POLL).await {
            Ok(_) => break,
            Err(ClientError::TaskFailed(error)) => return Err(failure(error)),
            Err(_) => {}
        }
    }
    if let Some(error) = status.error {
        return Err(failure(error));
    }
    let version = status.image.map(|it| it.version);
    let results = status
        .hosts
        .iter()
        .map(|it| json!({ "host": it.name, "version": version }));
    output.object(
        &Vec::from_iter(results),
        "all reachable hosts are up to date",
    )
}

/// Outlasts a reboot of the connected host.
async fn poll(client: &Client) -> Result<ClusterUpdate, Failure> {
    let deadline = Instant::now() + BOOT_WITHIN;
    while Instant::now() < deadline {
        sleep(POLL).await;
        match client.cluster_update_get().await.map_err(Failure::from) {
            Err(failure) if failure.is_transient() => {}
            result => return result,
        }
    }
    Err(Failure::Timeout(format!(
        "the connected host is not back after {} minutes; check its console",
        BOOT_WITHIN.as_secs() / 60
    )))
}

fn describe(status: &ClusterUpdate, host: &ClusterUpdateHost) -> String {
    let version = status.image.as_ref().map_or("", |it| it.version.as_str());
    let text = match (host.phase, &host.note) {
        (HostUpdatePhase::Updated, _) if host.from_version == version => {
            format!("runs {version} already")
        }
        (HostUpdatePhase::Updated, Some(warning)) => format!("updated to {version}; {warning}"),
        (HostUpdatePhase::Updated, None) => format!("updated to {version}"),
        (HostUpdatePhase::Failed, None) => "the update stopped at this host".to_owned(),
        (HostUpdatePhase::Pending, _) if !is_active(status) => "not started".to_owned(),
        (_, Some(cause)) => cause.clone(),
        (phase, None) => word(&phase),
    };
    format!("{}: {text}", host.name)
}

fn explain(error: &ApiError) -> String {
    format!("{}; {}", error.message, error.hint)
}

fn failure(error: ApiError) -> Failure {
    match error.code {
        ErrorCode::Timeout => Failure::Timeout(explain(&error)),
        _ => ClientError::TaskFailed(error).into(),
    }
}
