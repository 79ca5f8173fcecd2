//! `lqx vm bulk`: one operation on several VMs, one VM after the other.

use std::time::Duration;

use api::client::Client;
use api::migration::VmMigrate;
use api::names::{Name, Ref};
use api::snapshots::SnapshotCreate;
use api::vms::{Vm, VmMove, VmPhase, VmUpdate};
use clap::{Args, Subcommand};
use serde_json::json;

use crate::args::seconds;
use crate::failure::Failure;
use crate::output::Output;
use crate::waiting;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Live-migrate running VMs and move stopped ones
    Migrate {
        #[command(flatten)]
        selection: Selection,
        /// Destination host [default: automatic placement]
        #[arg(long, value_name = "HOST")]
        to: Option<Ref>,
    },
    /// Add and remove tags, keeping the other tags
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    Tag {
        #[command(flatten)]
        selection: Selection,
        /// Tag to add (repeatable)
        #[arg(long, value_name = "TAG", value_parser = Name::tag, group = "change")]
        add: Vec<Name>,
        /// Tag to remove (repeatable)
        #[arg(long, value_name = "TAG", value_parser = Name::tag, group = "change")]
        remove: Vec<Name>,
    },
    /// Take a snapshot of each VM
    Snapshot {
        #[command(flatten)]
        selection: Selection,
        /// Snapshot name
        #[arg(long)]
        name: Name,
        /// Include the memory of running VMs
        #[arg(long)]
        memory: bool,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// VM names or IDs
    #[arg(value_name = "VM", required_unless_present = "tagged")]
    vms: Vec<Ref>,
    /// Select all VMs with this tag
    #[arg(long, value_name = "TAG", value_parser = Name::tag, conflicts_with = "vms")]
    tagged: Option<Name>,
    /// Maximum time to wait for each VM; its task continues after a timeout
    #[arg(long, default_value = "3600", value_name = "SECONDS", value_parser = seconds)]
    timeout: Duration,
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    let (Command::Migrate { selection, .. }
    | Command::Tag { selection, .. }
    | Command::Snapshot { selection, .. }) = &command;
    // A misspelled name fails before anything has changed.
    let mut vms = Vec::new();
    for vm in &selection.vms {
        vms.push(client.vm_get(vm).await?);
    }
    if let Some(tag) = &selection.tagged {
        vms = client.vm_list().await?.items;
        vms.retain(|vm| vm.tags.contains(tag));
        if vms.is_empty() {
            return Err(Failure::Ended(format!("no VM has the tag `{tag}`")));
        }
    }
    let mut results = Vec::new();
    for vm in &vms {
        let result = apply(client, &command, vm, selection.timeout).await;
        let error = result.err().map(|failure| failure.to_string());
        results.push(json!({"id": vm.id, "name": vm.name, "error": error}));
    }
    output.list(&results, &["name", "result"], |result| {
        let cells = [&result["name"], &result["error"]];
        Vec::from(cells.map(|cell| cell.as_str().unwrap_or("done").to_owned()))
    })?;
    match results.iter().filter(|it| !it["error"].is_null()).count() {
        0 => Ok(()),
        failed => Err(Failure::Ended(format!(
            "{failed} of {} VMs failed",
            vms.len()
        ))),
    }
}

async fn apply(
    client: &Client,
    command: &Command,
    vm: &Vm,
    within: Duration,
) -> Result<(), Failure> {
    // Earlier VMs may have taken long.
    let vm = client.vm_get(vm.id).await?;
    let task = match command {
        Command::Migrate { to: Some(to), .. }
            if crate::names::is_host(client, to, vm.host).await? =>
        {
            None
        }
        Command::Migrate { to, .. } => match vm.phase {
            VmPhase::Stopped | VmPhase::Suspended | VmPhase::Failed => {
                let request = VmMove {
                    host: to.clone(),
                    pool: None,
                    drop_snapshots: false,
                };
                client.vm_move(vm.id, &request).await?.migration_task
            }
            _ => {
                let request = VmMigrate {
                    to: to.clone(),
                    ..VmMigrate::default()
                };
                Some(client.vm_migrate(vm.id, &request).await?.task)
            }
        },
        Command::Tag { add, remove, .. } => {
            let mut tags = Vec::new();
            for tag in vm.tags.iter().chain(add) {
                if !tags.contains(tag) && !remove.contains(tag) {
                    tags.push(tag.clone());
                }
            }
            let update = VmUpdate {
                revision: Some(vm.revision),
                tags: Some(tags),
                ..VmUpdate::default()
            };
            client.vm_update(vm.id, &update).await?;
            None
        }
        Command::Snapshot { name, memory, .. } => {
            let request = SnapshotCreate {
                name: name.clone(),
                description: String::new(),
                memory: *memory && vm.phase == VmPhase::Running,
                quiesce: None,
            };
            Some(client.vm_snapshot_take(vm.id, &request).await?.task)
        }
    };
    if let Some(task) = task {
        waiting::task(client, task, within, &format!("VM {}", vm.name)).await?;
    }
    Ok(())
}
