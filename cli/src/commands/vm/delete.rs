//! `lqx vm delete`.

use std::time::{Duration, Instant};

use api::ErrorCode;
use api::client::{Client, ClientError};
use api::costs::PlannedRequest;
use api::ids::VolumeId;
use api::volumes::VolumePhase;
use clap::Args;
use serde_json::json;

use super::operation::Target;
use crate::commands::dry_run::Confirm;
use crate::failure::Failure;
use crate::output::{Output, note};
use crate::waiting::{POLL_EVERY, deleted};

#[derive(Debug, Args)]
pub(crate) struct Delete {
    /// Also permanently delete the VM's writable disks; read-only disks and shared folders are kept
    #[arg(long, conflicts_with = "no_wait")]
    volumes: bool,
    #[command(flatten)]
    confirm: Confirm,
    #[command(flatten)]
    target: Target,
}

pub(super) async fn run(client: &Client, options: Delete, output: Output) -> Result<(), Failure> {
    let Target { vm, wait } = &options.target;
    let volumes = u8::from(options.volumes);
    let planned = [PlannedRequest::new(
        "vm_delete",
        &[("vm", vm), ("volumes", &volumes)],
    )];
    let question = format!("Delete VM {vm}?");
    let asked = options
        .confirm
        .ask(client, &planned, Some(&question), output);
    let Some(client) = &asked.await? else {
        return Ok(());
    };
    let vm = client.vm_get(vm).await?;
    let mut disks = Vec::new();
    for disk in &vm.disks {
        disks.push((client.volume_get(disk.volume).await?, disk.read_only));
    }
    // Deleting the volumes in the same request spares the merge of the snapshots. A volume that is
    // still being copied from its source cannot outlive its VM.
    let is_incomplete = disks.iter().any(|(volume, _)| volume.copy.is_some());
    let at_once = options.volumes && (is_incomplete || !vm.snapshots.is_empty());
    // The audit log records the reference as given, and a deleted VM's ID is meaningless later.
    let removal = match at_once {
        true => client.vm_delete_with_volumes(&options.target.vm).await?,
        false => client.vm_delete(&options.target.vm).await?,
    };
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
