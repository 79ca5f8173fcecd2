//! `lqx risks`: lists, dismisses and removes the risks of VMs.

use std::collections::BTreeSet;

use api::backups::VmBackupCreate;
use api::client::Client;
use api::failover::OnHostLoss;
use api::names::Ref;
use api::risks::{Risk, RiskKind, RiskUpdate};
use api::vms::{Vm, VmUpdate};
use api::volumes::VolumeMove;
use clap::{Args, Subcommand};

use super::bulk::Selection;
use super::selection::Results;
use crate::args::choices;
use crate::commands::backup::target_or_default;
use crate::failure::Failure;
use crate::names::{self, Names, if_permitted};
use crate::output::{Format, Output, joined, note, word};
use crate::{size, terminal, waiting};

/// `lqx risks` warns about the storage that is full sooner than this.
const FULL_WITHIN_DAYS: u64 = 30;

choices! {
    Kind => RiskKind { NoBackup, NoHa, OldSnapshots, LargeSnapshots, NoAgent, PendingChanges, PlainDisk, StorageAccess, }
}

#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Risks {
    /// Only risks of this type
    #[arg(long)]
    risk: Option<Kind>,
    /// List the dismissed risks instead
    #[arg(long)]
    dismissed: bool,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// List the risks of the cluster itself, with their remedies
    Cluster,
    /// Show the growth of each pool, and the estimated days until it is full
    Pools,
    /// Apply the remedy for a risk to the selected VMs that have it
    ///
    /// The remedies back up the VM, turn on HA, delete the listed snapshots, insert the guest tools
    /// CD, reboot the VM to apply pending changes, or encrypt its remaining disks.
    Fix(Fix),
    /// Stop listing a risk for the selected VMs
    Dismiss(Subject),
    /// List a dismissed risk again
    Restore(Subject),
}

#[derive(Debug, Args)]
struct Subject {
    /// Type of risk
    #[arg(value_name = "RISK")]
    kind: Kind,
    #[command(flatten)]
    selection: Selection,
}

#[derive(Debug, Args)]
struct Fix {
    #[command(flatten)]
    subject: Subject,
    /// For no-backup, the backup target [default: the only one]
    #[arg(long)]
    target: Option<Ref>,
    /// For no-ha, a shared pool to which disks on local storage move
    #[arg(long)]
    pool: Option<Ref>,
    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,
}

pub(crate) async fn run(client: &Client, options: Risks, output: Output) -> Result<(), Failure> {
    let (subject, dismisses) = match options.command {
        None => return list(client, options.risk, options.dismissed, output).await,
        Some(Command::Cluster) => return cluster(client, output).await,
        Some(Command::Pools) => return pools(client, output).await,
        Some(Command::Fix(fix)) => return fix.run(client, output).await,
        Some(Command::Dismiss(subject)) => (subject, true),
        Some(Command::Restore(subject)) => (subject, false),
    };
    let (mut update, mut results) = (RiskUpdate::default(), Results::default());
    match dismisses {
        true => update.dismiss.push(subject.kind.into()),
        false => update.restore.push(subject.kind.into()),
    }
    for vm in subject.selection.vms(client).await? {
        let result = client.vm_risk_update(vm.id, &update).await;
        results.add_plain(vm.id, &vm.name, result.map_err(Failure::from));
    }
    results.print(output)
}

async fn find(client: &Client, kind: Option<Kind>, dismissed: bool) -> Result<Vec<Risk>, Failure> {
    let mut all = client.risk_list().await?.items;
    all.retain(|it| it.dismissed == dismissed && kind.is_none_or(|kind| it.kind == kind.into()));
    Ok(all)
}

/// Keeps the VMs that have the risk, if one is given, and have not dismissed it.
pub(super) async fn retain(
    client: &Client,
    vms: &mut Vec<Vm>,
    kind: Option<Kind>,
) -> Result<(), Failure> {
    if kind.is_some() {
        let ids = BTreeSet::from_iter(find(client, kind, false).await?.iter().map(|it| it.vm));
        vms.retain(|vm| ids.contains(&vm.id));
    }
    Ok(())
}

async fn list(
    client: &Client,
    kind: Option<Kind>,
    dismissed: bool,
    output: Output,
) -> Result<(), Failure> {
    let mut risks = find(client, kind, dismissed).await?;
    risks.sort_by_key(|it| it.kind as u8);
    let names = Names::load(client, output, &[names::Kind::Project]).await?;
    output.list(&risks, &["risk", "vm", "message"], |it| {
        let vm = names.qualified(it.project, &it.name);
        vec![word(&it.kind).replace('_', "-"), vm, it.message.clone()]
    })?;
    if output.0 == Format::Table && kind.is_none() && !dismissed {
        for risk in if_permitted(client.cluster_risk_list().await)?.items {
            note(&format!("cluster: {}; {}", risk.message, risk.remedy));
        }
        for storage in if_permitted(client.capacity_forecast_list().await)?.items {
            if let Some(days @ ..=FULL_WITHIN_DAYS) = storage.days_until_full {
                let name = storage.name;
                note(&format!(
                    "warning: storage {name} is full in {days} d; see `lqx risks pools`"
                ));
            }
        }
    }
    Ok(())
}

async fn cluster(client: &Client, output: Output) -> Result<(), Failure> {
    let risks = client.cluster_risk_list().await?.items;
    output.list(&risks, &["risk", "message", "remedy"], |it| {
        vec![
            word(&it.kind).replace('_', "-"),
            it.message.clone(),
            it.remedy.clone(),
        ]
    })
}

async fn pools(client: &Client, output: Output) -> Result<(), Failure> {
    let headers = ["name", "type", "free", "growth per day", "days until full"];
    output.list(
        &client.capacity_forecast_list().await?.items,
        &headers,
        |it| {
            vec![
                it.name.clone(),
                it.pool.map_or("local", |_| "pool").to_owned(),
                size::bytes(it.free_bytes),
                (it.growth_bytes_per_day).map_or("not known yet".to_owned(), size::bytes),
                joined(it.days_until_full),
            ]
        },
    )
}

impl Fix {
    async fn run(self, client: &Client, output: Output) -> Result<(), Failure> {
        let Subject { kind, selection } = &self.subject;
        let vms = selection.vms(client).await?;
        let mut risks = find(client, Some(*kind), false).await?;
        risks.retain(|risk| vms.iter().any(|vm| vm.id == risk.vm));
        let names = Names::load(client, Output(Format::Table), &[names::Kind::Project]).await?;
        for risk in &risks {
            let action = match kind {
                Kind::NoBackup => "back up".to_owned(),
                Kind::NoHa => "turn on HA".to_owned(),
                Kind::NoAgent => "insert the guest tools CD".to_owned(),
                Kind::PendingChanges => "reboot".to_owned(),
                Kind::PlainDisk => "encrypt its unencrypted disks".to_owned(),
                _ if risk.snapshots.is_empty() => continue,
                _ => format!("permanently delete snapshots {}", joined(&risk.snapshots)),
            };
            let vm = names.qualified(risk.project, &risk.name);
            note(&format!("VM {vm}: {action}"));
        }
        terminal::confirm(self.yes || risks.is_empty(), "Continue?")?;
        let mut results = Results::default();
        for risk in &risks {
            results.add_plain(risk.vm, &risk.name, self.apply(client, risk).await);
        }
        results.print(output)
    }

    async fn apply(&self, client: &Client, risk: &Risk) -> Result<(), Failure> {
        let (vm, doing) = (Ref::Id(risk.vm.0), format!("VM {}", risk.name));
        let finish = |task| waiting::task(client, task, self.subject.selection.timeout, &doing);
        match self.subject.kind {
            Kind::NoBackup => {
                let request = VmBackupCreate {
                    vm,
                    target: target_or_default(client, self.target.clone()).await?,
                    full: false,
                    quiesce: None,
                    notes: String::new(),
                };
                finish(client.vm_backup_create(&request).await?.task).await?;
            }
            Kind::NoHa => {
                let update = VmUpdate {
                    on_host_loss: Some(OnHostLoss::Restart),
                    ..VmUpdate::default()
                };
                let request = VolumeMove {
                    pool: self.pool.clone(),
                    drop_snapshots: false,
                    encrypted: None,
                    rekey: false,
                };
                for disk in client.vm_update(&vm, &update).await?.disks {
                    if self.pool.is_some() && client.volume_get(disk.volume).await?.pool.is_none() {
                        finish(client.volume_move(disk.volume, &request).await?.task).await?;
                    }
                }
                if let Some(cause) = client.vm_get(&vm).await?.unprotected {
                    return Err(Failure::Ended(format!("still no HA: {cause}")));
                }
            }
            Kind::LargeSnapshots if risk.snapshots.is_empty() => {
                let remedy = "shorten the expiry of its snapshots, or their schedule's retention";
                return Err(Failure::Ended(remedy.to_owned()));
            }
            Kind::OldSnapshots | Kind::LargeSnapshots => {
                for name in &risk.snapshots {
                    finish(client.vm_snapshot_delete(&vm, name).await?.task).await?;
                }
            }
            Kind::NoAgent => {
                let drives = client.vm_get(&vm).await?.cdroms;
                let Some(drive) = drives.iter().position(|it| it.image.is_none()) else {
                    return Err(Failure::Ended(
                        "the VM has no empty CD-ROM drive".to_owned(),
                    ));
                };
                super::guest::insert_tools(client, &vm, Some(drive)).await?;
            }
            // Filtering would cut off a VM that is the gateway or the storage server.
            Kind::StorageAccess => {
                let remedy = "run `lqx vm nic security VM MAC --anti-spoofing on`, unless the VM \
                              is the gateway or a storage server";
                return Err(Failure::Ended(remedy.to_owned()));
            }
            Kind::PlainDisk => {
                for disk in client.vm_get(&vm).await?.disks {
                    let volume = client.volume_get(disk.volume).await?;
                    if !volume.encrypted && !disk.read_only {
                        let request = VolumeMove {
                            pool: volume.pool.map(|it| Ref::Id(it.0)),
                            drop_snapshots: false,
                            encrypted: Some(true),
                            rekey: false,
                        };
                        finish(client.volume_move(disk.volume, &request).await?.task).await?;
                    }
                }
            }
            // A guest that ignores the request is not powered off.
            Kind::PendingChanges => {
                drop(finish(client.vm_reboot_within(&vm, 0).await?.task).await?)
            }
        }
        Ok(())
    }
}
