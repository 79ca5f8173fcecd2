//! `lqx vm delete`.

use std::time::{Duration, Instant};

use api::ErrorCode;
use api::client::{Client, ClientError};
use api::endpoints;
use api::ids::VolumeId;
use api::projects::ObjectKind;
use api::volumes::VolumePhase;
use clap::Args;
use serde_json::json;

use super::operation::Target;
use crate::commands::deletion::{Deletion, Request};
use crate::failure::Failure;
use crate::output::{Output, note};
use crate::waiting::{POLL_EVERY, deleted};

#[derive(Debug, Args)]
pub(crate) struct Delete {
    /// Also delete the VM's writable disks; read-only disks and shared folders are kept
    #[arg(long, conflicts_with = "no_wait")]
    volumes: bool,
    #[command(flatten)]
    deletion: Deletion,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(client: &Client, options: Delete, output: Output) -> Result<(), Failure> {
    let Target { vm, wait } = &options.target;
    let mut request = Request::new(&endpoints::vm_delete, ObjectKind::Vm, vm);
    (request.query).extend(options.volumes.then_some(("volumes", 1)));
    let Some(mut deletion) = options.deletion.confirm(client, request, output).await? else {
        return Ok(());
    };
    let vm = client.vm_get(vm).await?;
    let mut disks = Vec::new();
    for disk in &vm.disks {
        disks.push((client.volume_get(disk.volume).await?, disk.read_only));
    }
    // Volumes that are deleted in the same request share the VM's entry in the trash, and their
    // snapshots need no merge. One that is still being copied cannot outlive its VM.
    let is_incomplete = disks.iter().any(|(volume, _)| volume.copy.is_some());
    let at_once = deletion.has_trash || is_incomplete || !vm.snapshots.is_empty();
    if !at_once {
        deletion.request.query.clear();
    }
    let removal = deletion.send().await?;
    deletion.note_outcome(removal.id, removal.restorable_until);
    if removal.id != vm.id.0 {
        // Another VM took over the name meanwhile, so these are not its disks.
        disks.clear();
    }
    let mut lines = vec![deleted(client, removal.task, wait, &format!("VM {}", vm.name)).await?];
    let (mut removed, mut failure) = (Vec::new(), None);
    for (volume, read_only) in disks {
        let what = format!("volume {}", volume.name);
        if !options.volumes || read_only {
            // The cluster deletes an attached backup disk with its VM.
            let is_deleted = match client.volume_get(volume.id).await {
                Ok(volume) => volume.phase == VolumePhase::Deleting,
                Err(error) => error.code() == Some(ErrorCode::NotFound),
            };
            let outcome = if is_deleted { "deleted" } else { "kept" };
            lines.push(format!("{what} {outcome}"));
            continue;
        }
        let delete = async {
            if at_once {
                return gone(client, volume.id, wait.timeout, &what).await;
            }
            deleted(
                client,
                client.volume_delete(volume.id).await?.task,
                wait,
                &what,
            )
            .await
        };
        match delete.await {
            Ok(line) => {
                lines.push(line);
                removed.push(volume.id);
            }
            Err(error) => {
                note(&format!("could not delete {what}: {error}"));
                failure = Some(error);
            }
        }
    }
    let mut result = json!(removal);
    if options.volumes {
        result["volumes"] = json!(removed);
    }
    output.object(&result, lines.join("\n"))?;
    failure.map_or(Ok(()), Err)
}

/// Waits until a volume that is being deleted without a task has disappeared.
async fn gone(
    client: &Client,
    volume: VolumeId,
    within: Duration,
    what: &str,
) -> Result<String, Failure> {
    let started = Instant::now();
    loop {
        match client.volume_get(volume).await {
            Err(ClientError::Refused { error, .. }) if error.code == ErrorCode::NotFound => {
                return Ok(format!("{what} deleted"));
            }
            found => drop(found?),
        }
        if started.elapsed() > within {
            return Err(Failure::Timeout(format!("{what} is still being deleted")));
        }
        tokio::time::sleep(POLL_EVERY).await;
    }
}
