//! `lqx vm snapshot`.

use api::client::Client;
use api::costs::PlannedRequest;
use api::names::{Name, Ref};
use api::snapshots::{Snapshot, SnapshotCreate, SnapshotExpiry, SnapshotUpdate};
use api::units::Millis;
use clap::{Args, Subcommand};

use super::operation::Target;
use super::revert;
use crate::args::lifetime_seconds;
use crate::commands::dry_run::Confirm;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, duration, time, word};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List a VM's snapshots as a tree, or those of all VMs, oldest first
    List {
        /// VM name or ID [default: all VMs]
        vm: Option<Ref>,
    },
    /// Show a snapshot
    Show {
        /// VM name or ID
        vm: Ref,
        /// Snapshot name
        name: Name,
    },
    /// Take a snapshot of a VM's disks and UEFI variables
    #[command(visible_alias = "take")]
    Create {
        #[command(flatten)]
        snapshot: Named,
        /// Include memory, so that a revert resumes the running guest; saving it pauses the VM
        #[arg(long)]
        memory: bool,
        /// Do not freeze the guest's file systems
        #[arg(long, conflicts_with = "memory")]
        no_quiesce: bool,
        /// What the snapshot is for
        #[arg(long, value_name = "TEXT")]
        description: Option<String>,
        /// Delete the snapshot after this time, such as 12h or 7d [default: never]
        #[arg(long, value_name = "TIME", value_parser = lifetime_seconds)]
        expire_after: Option<u32>,
    },
    /// Rename or describe a snapshot, or change its expiry
    #[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
    #[command(override_usage = "lqx vm snapshot set <OPTIONS> <VM> <SNAPSHOT>")]
    Set {
        /// VM name or ID
        vm: Ref,
        /// Snapshot name
        snapshot: Name,
        /// New name
        #[arg(long, group = "change")]
        name: Option<Name>,
        /// What the snapshot is for; an empty text removes the description
        #[arg(long, value_name = "TEXT", group = "change")]
        description: Option<String>,
        /// Delete the snapshot after this time, such as 7d, or never; replaces a schedule's retention
        #[arg(long, value_name = "TIME", group = "change", value_parser = lifetime_seconds)]
        expire_after: Option<u32>,
    },
    /// Revert a VM to a snapshot, and keep its present state for `lqx vm undo`; a running VM is restarted
    #[command(alias = "restore")]
    Revert {
        #[command(flatten)]
        snapshot: Named,
        #[command(flatten)]
        options: revert::Options,
    },
    /// Delete a snapshot without affecting the VM or its other snapshots
    Delete {
        #[command(flatten)]
        snapshot: Named,
        #[command(flatten)]
        confirm: Confirm,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Named {
    #[command(flatten)]
    target: Target,
    /// Snapshot name
    name: Name,
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List { vm: None } => list_all(client, output).await,
        Command::List { vm: Some(vm) } => {
            let snapshots = client.vm_get(&vm).await?.snapshots;
            output.list(
                &tree(&snapshots, None, 0),
                &["name", "type", "age", "status", "expires", "description"],
                row,
            )
        }
        Command::Show { vm, name } => {
            let snapshots = client.vm_get(&vm).await?.snapshots;
            let snapshot = snapshots.iter().find(|snapshot| snapshot.name == name);
            let snapshot = snapshot.ok_or_else(|| Failure::not_found("snapshot", name))?;
            let mut details = Details::default();
            details
                .add("Name", &snapshot.name)
                .each("Parent", &snapshot.parent)
                .add("Type", word(&snapshot.state))
                .add("Created", time(snapshot.taken_at))
                .each("Expires", snapshot.expires_at.map(time))
                .each("Schedule", snapshot.schedule)
                .add("Status", status(snapshot))
                .each("Description", snapshot.description.lines());
            output.object(snapshot, details)
        }
        Command::Create {
            snapshot: Named { target, name },
            memory,
            no_quiesce,
            description,
            expire_after,
        } => {
            let done = format!("snapshot {name} created");
            let request = SnapshotCreate {
                memory,
                quiesce: no_quiesce.then_some(false),
                description: description.unwrap_or_default(),
                expire_seconds: expire_after.unwrap_or(0),
                ..SnapshotCreate::new(name)
            };
            let accepted = client.vm_snapshot_take(&target.vm, &request).await?;
            target
                .finish(client, accepted, ["creating snapshot", &done], output)
                .await
        }
        Command::Set {
            vm,
            snapshot,
            name,
            description,
            expire_after,
        } => {
            if let Some(seconds) = expire_after {
                let mut expiry = SnapshotExpiry::default();
                expiry.seconds = seconds;
                (client.vm_snapshot_expiry_set(&vm, &snapshot, &expiry)).await?;
            }
            let update = SnapshotUpdate {
                revision: None,
                name,
                description,
            };
            let changed = client.vm_snapshot_update(&vm, &snapshot, &update).await?;
            output.object(&changed, format!("snapshot {} updated", changed.name))
        }
        Command::Revert {
            snapshot: Named { target, name },
            options,
        } => revert::run(client, &target, &name, options, output).await,
        Command::Delete {
            snapshot: Named { target, name },
            confirm,
        } => {
            let planned = PlannedRequest::new(
                "vm_snapshot_delete",
                &[("vm", &target.vm), ("snapshot", &name)],
            );
            let question = format!("Delete snapshot {name}?");
            let Some(client) = &confirm
                .ask(client, &[planned], Some(&question), output)
                .await?
            else {
                return Ok(());
            };
            let accepted = client.vm_snapshot_delete(&target.vm, &name).await?;
            let done = format!("snapshot {name} deleted");
            target
                .finish(client, accepted, ["deleting snapshot", &done], output)
                .await
        }
    }
}

async fn list_all(client: &Client, output: Output) -> Result<(), Failure> {
    #[derive(serde::Serialize)]
    struct Entry<'a> {
        vm: api::ids::VmId,
        vm_name: &'a Name,
        project: api::ids::ProjectId,
        #[serde(flatten)]
        leaf: Leaf<'a>,
    }
    let (vms, mut all) = (client.vm_list().await?.items, Vec::new());
    for vm in &vms {
        all.extend(vm.snapshots.iter().map(|snapshot| Entry {
            vm: vm.id,
            vm_name: &vm.name,
            project: vm.project,
            leaf: Leaf { snapshot, depth: 0 },
        }));
    }
    all.sort_by_key(|it| it.leaf.snapshot.taken_at);
    let names = Names::load(client, output, &[Kind::Project]).await?;
    let headers = [
        "vm",
        "name",
        "type",
        "age",
        "status",
        "expires",
        "description",
    ];
    output.list(&all, &headers, |it| {
        [vec![names.qualified(it.project, it.vm_name)], row(&it.leaf)].concat()
    })
}

/// A snapshot and how far from the root it is.
#[derive(serde::Serialize)]
struct Leaf<'a> {
    #[serde(flatten)]
    snapshot: &'a Snapshot,
    #[serde(skip)]
    depth: usize,
}

/// Each one before those that came of it. There are few, and none is its own ancestor.
fn tree<'a>(all: &'a [Snapshot], parent: Option<&Name>, depth: usize) -> Vec<Leaf<'a>> {
    let mut leaves = Vec::new();
    for snapshot in all.iter().filter(|it| it.parent.as_ref() == parent) {
        leaves.push(Leaf { snapshot, depth });
        if depth < all.len() {
            leaves.extend(tree(all, Some(&snapshot.name), depth + 1));
        }
    }
    leaves
}

fn row(leaf: &Leaf<'_>) -> Vec<String> {
    let Leaf { snapshot, depth } = leaf;
    vec![
        format!("{}{}", "  ".repeat(*depth), snapshot.name),
        word(&snapshot.state),
        duration(Millis::now().0.saturating_sub(snapshot.taken_at.0) / 1000),
        status(snapshot).to_owned(),
        snapshot.expires_at.map(time).unwrap_or_default(),
        snapshot.description.lines().next().unwrap_or("").to_owned(),
    ]
}

fn status(snapshot: &Snapshot) -> &'static str {
    match (snapshot.deleting, snapshot.current) {
        (true, _) if snapshot.dropped => "dropped; will be deleted once the VM runs or is stopped",
        (true, _) => "partly deleted; delete it again",
        (false, true) if snapshot.undo => "undo point, current",
        (false, false) if snapshot.undo => "undo point",
        (false, true) => "current",
        (false, false) => "",
    }
}

#[cfg(test)]
mod tests {
    use api::snapshots::SnapshotState;

    use super::*;

    #[test]
    fn a_tree_is_shown_branch_by_branch() {
        let snapshot = |name: &str, parent: Option<&str>| Snapshot {
            name: name.parse().unwrap(),
            parent: parent.map(|parent| parent.parse().unwrap()),
            taken_at: Millis(0),
            state: SnapshotState::Off,
            current: name == "c",
            deleting: name == "b" || name == "d",
            dropped: name == "d",
            description: String::new(),
            expires_at: None,
            schedule: None,
            undo: false,
        };
        let all = [
            snapshot("a", None),
            snapshot("b", Some("a")),
            snapshot("c", Some("a")),
            snapshot("d", Some("b")),
        ];
        let shown = tree(&all, None, 0).iter().map(row).collect::<Vec<_>>();
        let names: Vec<&str> = shown.iter().map(|row| row[0].as_str()).collect();
        assert_eq!(names, ["a", "  b", "    d", "  c"]);
        assert!(shown[1][3].ends_with("delete it again"));
        assert!(shown[2][3].starts_with("dropped; will be deleted"));
        assert_eq!(shown[3][3], "current");
        assert_eq!(
            [duration(59), duration(7201), duration(200_000)],
            ["59 s", "2 h", "2 d"]
        );
    }
}
