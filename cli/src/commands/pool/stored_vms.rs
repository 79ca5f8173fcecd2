//! `lqx pool vms` and `lqx pool register`.

use api::client::Client;
use api::names::{Name, Ref};
use api::stored_vms::{StoredVm, VmRegister};
use clap::Args;

use crate::args::{Mapping, merge};
use crate::failure::{Failure, Report};
use crate::output::{Output, joined, note, yes_no};
use crate::size;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  lqx pool register nas web db --map lan=office
  lqx pool register nas --all --dry-run")]
pub(crate) struct Register {
    /// Pool name or ID
    pool: Ref,
    /// VM names or IDs, from `lqx pool vms`
    #[arg(required_unless_present = "all")]
    vms: Vec<Ref>,
    /// Register every VM of the pool that the cluster does not have
    #[arg(long, conflicts_with_all = ["vms", "name"])]
    all: bool,
    /// Name of the VM [default: the stored name]
    #[arg(long)]
    name: Option<Name>,
    /// Project of the VMs [default: their original projects]
    #[arg(long, value_name = "PROJECT")]
    to_project: Option<Ref>,
    /// Replace a network (repeatable)
    #[arg(long, value_name = "SOURCE=NETWORK")]
    map: Vec<Mapping<Ref>>,
    /// Replace a security group (repeatable)
    #[arg(long, value_name = "SOURCE=GROUP")]
    map_group: Vec<Mapping<Ref>>,
    /// Record the disks that are in no shared pool as lost
    #[arg(long)]
    without_missing_disks: bool,
    /// Only check each VM, and list what it would lack
    #[arg(long)]
    dry_run: bool,
}

async fn read(client: &Client, pool: &Ref) -> Result<Vec<StoredVm>, Failure> {
    let stored = client.pool_vm_list(pool).await?;
    for problem in stored.unreadable {
        note(&format!("warning: skipped {problem}"));
    }
    for other in stored.other_pools {
        note(&format!(
            "this storage holds the VMs {} of another cluster; if its hosts are off, add the pool \
             with `--former-id {}`",
            joined(&other.vms),
            other.id
        ));
    }
    Ok(stored.items)
}

pub(super) async fn list(client: &Client, pool: &Ref, output: Output) -> Result<(), Failure> {
    let headers = [
        "name",
        "project",
        "memory",
        "disks",
        "snapshots",
        "registered",
        "id",
    ];
    output.list(&read(client, pool).await?, &headers, |vm| {
        vec![
            vm.name.to_string(),
            vm.project.to_string(),
            size::mib(vm.memory),
            joined(&vm.disks),
            vm.snapshots.len().to_string(),
            match vm.trashed && !vm.registered {
                true => "no (deleted)".to_owned(),
                false => yes_no(vm.registered).to_owned(),
            },
            vm.id.to_string(),
        ]
    })
}

pub(super) async fn register(client: &Client, it: Register, output: Output) -> Result<(), Failure> {
    let stored = read(client, &it.pool).await?;
    let mut chosen = Vec::from_iter(
        stored
            .iter()
            .filter(|vm| it.all && !vm.registered && !vm.trashed),
    );
    for wanted in &it.vms {
        let is_it =
            |vm: &&StoredVm| [Ref::Id(vm.id.0), Ref::Name(vm.name.clone())].contains(wanted);
        match Vec::from_iter(stored.iter().filter(is_it))[..] {
            [vm] => chosen.push(vm),
            [] => return Err(Failure::not_found("unregistered VM", wanted)),
            _ => {
                return Err(Failure::Usage(format!(
                    "`{wanted}` is ambiguous; use an ID"
                )));
            }
        }
    }
    let (mut request, mut done) = (VmRegister::default(), Vec::new());
    (request.name, request.project) = (it.name, it.to_project);
    (request.without_missing_disks, request.dry_run) = (it.without_missing_disks, it.dry_run);
    merge(&mut request.networks, it.map);
    merge(&mut request.security_groups, it.map_group);
    for vm in &chosen {
        match client.pool_vm_register(&it.pool, vm.id, &request).await {
            Ok(registered) => {
                for warning in registered.warnings {
                    note(&format!("warning: VM {}: {warning}", vm.name));
                }
                done.push(vm);
            }
            Err(error) if chosen.len() == 1 => return Err(error.into()),
            Err(error) => note(&format!("VM {}: {}", vm.name, Report(&error.into()))),
        }
    }
    let verb = if it.dry_run { "can be" } else { "were" };
    let summary = format!("{} of {} VMs {verb} registered", done.len(), chosen.len());
    match done.len() == chosen.len() {
        true => output.object(&done, summary),
        false => Err(Failure::Ended(summary)),
    }
}
