//! `lqx vm bulk`: one operation on several VMs.

use std::time::Duration;

use api::client::Client;
use api::costs::PlannedRequest;
use api::migration::VmMigrate;
use api::names::{Name, Ref};
use api::snapshots::SnapshotCreate;
use api::vms::{Vm, VmMove, VmPhase, VmUpdate};
use clap::{Args, Subcommand};

use super::power;
use super::selection::{Filter, Results};
use crate::args::seconds;
use crate::commands::dry_run::{self, Confirm};
use crate::failure::Failure;
use crate::output::Output;
use crate::waiting;

#[derive(Debug, Subcommand)]
pub(crate) enum Bulk {
    #[command(flatten)]
    Power(power::Command),
    #[command(flatten)]
    Other(Command),
}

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
        #[command(flatten)]
        confirm: Confirm,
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
    #[arg(
        value_name = "VM",
        required_unless_present = "filter",
        conflicts_with = "filter"
    )]
    vms: Vec<Ref>,
    #[command(flatten)]
    filter: Filter,
    /// Maximum time to wait for each VM; its task continues after a timeout
    #[arg(long, default_value = "3600", value_name = "SECONDS", value_parser = seconds)]
    pub(super) timeout: Duration,
}

impl Selection {
    pub(super) async fn vms(&self, client: &Client) -> Result<Vec<Vm>, Failure> {
        self.filter.select(client, &self.vms).await
    }
}

pub(super) async fn run(client: &Client, command: Bulk, output: Output) -> Result<(), Failure> {
    let command = match command {
        Bulk::Power(command) => return power::run(client, command, output).await,
        Bulk::Other(command) => command,
    };
    let (Command::Migrate { selection, .. }
    | Command::Tag { selection, .. }
    | Command::Snapshot { selection, .. }) = &command;
    let (vms, mut client) = (selection.vms(client).await?, client.clone());
    if let Command::Tag {
        add,
        remove,
        confirm,
        ..
    } = &command
    {
        let planned = Vec::from_iter(vms.iter().map(|vm| {
            let request = PlannedRequest::new("vm_update", &[("vm", &vm.id)]);
            dry_run::with_body(request, &retagged(vm, add, remove))
        }));
        match confirm.ask(&client, &planned, None, output).await? {
            Some(confirmed) => client = confirmed,
            None => return Ok(()),
        }
    }
    let mut results = Results::default();
    for vm in vms {
        let result = apply(&client, &command, &vm, selection.timeout).await;
        results.add_plain(vm.id, &vm.name, result);
    }
    results.print(output)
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
            client.vm_update(vm.id, &retagged(&vm, add, remove)).await?;
            None
        }
        Command::Snapshot { name, memory, .. } => {
            let request = SnapshotCreate {
                memory: *memory && vm.phase == VmPhase::Running,
                ..SnapshotCreate::new(name.clone())
            };
            Some(client.vm_snapshot_take(vm.id, &request).await?.task)
        }
    };
    if let Some(task) = task {
        waiting::task(client, task, within, &format!("VM {}", vm.name)).await?;
    }
    Ok(())
}

fn retagged(vm: &Vm, add: &[Name], remove: &[Name]) -> VmUpdate {
    let mut tags = Vec::new();
    for tag in vm.tags.iter().chain(add) {
        if !tags.contains(tag) && !remove.contains(tag) {
            tags.push(tag.clone());
        }
    }
    VmUpdate {
        revision: Some(vm.revision),
        tags: Some(tags),
        ..VmUpdate::default()
    }
}
