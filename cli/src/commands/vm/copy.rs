//! `lqx vm clone`.

use api::client::Client;
use api::endpoints::LIMIT_MAX;
use api::names::{Name, Ref};
use api::tasks::{TaskKind, TaskPhase};
use api::vms::{VmClone, VmMade};
use clap::Args;

use crate::args::Wait;
use crate::failure::Failure;
use crate::output::{Output, note};
use crate::waiting::{finish, note_job};

#[derive(Debug, Args)]
pub(crate) struct CloneVm {
    /// Name or ID of the source VM
    vm: Ref,
    /// Name of the new VM, also used for its volumes
    name: Name,
    /// Clone this snapshot instead of the current disks
    #[arg(long)]
    snapshot: Option<Name>,
    /// Host to create the VM on [default: automatic placement]
    #[arg(long)]
    host: Option<Ref>,
    /// Pool for the new volumes [default: the pool of each source volume]
    #[arg(long)]
    pool: Option<Ref>,
    /// Store the new volumes on the local storage of the source VM's host
    #[arg(long, conflicts_with = "pool")]
    local: bool,
    /// Give the disks new serial numbers and WWNs instead of those that were set
    #[arg(long)]
    new_disk_identities: bool,
    #[command(flatten)]
    wait: Wait,
}

pub(super) async fn clone(client: &Client, clone: CloneVm, output: Output) -> Result<(), Failure> {
    let request = VmClone {
        name: clone.name,
        snapshot: clone.snapshot,
        host: clone.host,
        pool: clone.pool,
        local: clone.local,
        new_disk_identities: clone.new_disk_identities,
    };
    let cloned = client.vm_clone(&clone.vm, &request).await?;
    wait_for_disks(client, &cloned, &clone.wait, output).await?;
    if clone.wait.no_wait {
        let job = (TaskKind::VmClone, cloned.vm.id.0);
        note_job(client, |task| (task.kind, task.object) == job).await;
    }
    // The clone is complete whatever happens to the temporary snapshot.
    if request.snapshot.is_none()
        && !clone.wait.no_wait
        && let Err(failure) = wait_for_clean_up(client, &clone.vm, &clone.wait).await
    {
        note(&format!("warning: {failure}"));
    }
    Ok(())
}

/// A running source refuses most operations until its temporary snapshot has been deleted.
async fn wait_for_clean_up(client: &Client, source: &Ref, wait: &Wait) -> Result<(), Failure> {
    let vm = client.vm_get(source).await?;
    if !vm.snapshots.iter().any(|snapshot| snapshot.deleting) {
        return Ok(());
    }
    let tasks = client.task_list(Some(LIMIT_MAX)).await?.items;
    let deletion = tasks.iter().find(|task| {
        task.object == vm.id.0
            && task.kind == TaskKind::VmSnapshotDelete
            && task.phase == TaskPhase::Running
    });
    let doing = format!("VM {}: deleting the temporary snapshot", vm.name);
    match deletion {
        Some(task) => finish(client, task.id, wait, &doing).await,
        None => Ok(()),
    }
}

pub(super) async fn wait_for_disks(
    client: &Client,
    new: &VmMade,
    wait: &Wait,
    output: Output,
) -> Result<(), Failure> {
    let name = &new.vm.name;
    for (number, task) in new.tasks.iter().enumerate() {
        finish(
            client,
            *task,
            wait,
            &format!("VM {name}: copying disk {number}"),
        )
        .await?;
    }
    let mut text = wait.outcome(
        &format!("VM {name}: copying disks"),
        format!("VM {name} created"),
    );
    for warning in &new.warnings {
        text += &format!("\nwarning: {warning}");
    }
    output.object(new, text)
}
