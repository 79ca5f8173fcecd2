//! `lqx backup restore`.

use std::collections::BTreeMap;

use api::backups::{VmRestore, VmRestoreMapped};
use api::client::Client;
use api::names::{Name, Ref};
use api::units::Mib;
use api::vms::{CpuModel, VmUpdate};
use clap::{ArgGroup, Args};

use super::LongWait;
use crate::args::{Mapping, merge, reference};
use crate::failure::Failure;
use crate::output::{Output, note};
use crate::{size, waiting};

#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("destination").required(true),
    after_help = "Examples:
  lqx backup restore web-20260301-020000 --in-place --start
  lqx backup restore web-20260301-020000 --name web-now --instant --start
  lqx backup restore web-20260301-020000 --name web-test --copy --map lan=isolated
  lqx backup restore web-20260301-020000 --name web --pool nas"
)]
pub(crate) struct Restore {
    /// Backup name or ID
    backup: Ref,
    /// Restore as a new VM with this name; a lost VM of this cluster gets its former ID
    #[arg(long, group = "destination")]
    name: Option<Name>,
    /// Replace the disks, hardware, UEFI variables and TPM state of the stopped original VM
    #[arg(long, group = "destination")]
    in_place: bool,
    /// Move the replaced volumes to the trash instead of keeping them detached
    #[arg(long, conflicts_with = "name")]
    delete_replaced: bool,
    /// Keep no undo point; with the destroy action, --delete-replaced then bypasses the trash
    #[arg(long, conflicts_with = "name")]
    no_undo: bool,
    /// Keep the MAC addresses, SMBIOS UUID and static IP addresses; the default for a lost VM of
    /// this cluster
    #[arg(long)]
    keep_identity: bool,
    /// Give the new VM a new identity, even if the original is lost or in the trash
    #[arg(long, conflicts_with_all = ["in_place", "keep_identity"])]
    copy: bool,
    /// Host of the new VM [default: automatic]
    #[arg(long, conflicts_with = "in_place")]
    host: Option<Ref>,
    /// Pool for the volumes [default: the pools of the original volumes]
    #[arg(long)]
    pool: Option<Ref>,
    /// Restore the volumes to the local storage of the VM's host
    #[arg(long, conflicts_with = "pool")]
    local: bool,
    /// Connect a network of the backup to another network (repeatable)
    #[arg(long = "map", value_name = "SOURCE=NETWORK")]
    maps: Vec<String>,
    /// Replace a security group of the backup (repeatable)
    #[arg(long, value_name = "SOURCE=GROUP", conflicts_with = "no_network")]
    map_group: Vec<Mapping<Ref>>,
    /// Restore without network adapters
    #[arg(long, conflicts_with = "maps")]
    no_network: bool,
    /// Do not restore the shared folders
    #[arg(long)]
    no_folders: bool,
    /// Memory size [default: as in the backup]
    #[arg(long, value_name = "SIZE", value_parser = size::parse)]
    memory: Option<Mib>,
    /// CPU model, such as x86-64-v2 [default: as in the backup]
    #[arg(long, value_name = "MODEL", value_parser = cpu_model)]
    cpu: Option<CpuModel>,
    /// Nested virtualization [default: as in the backup]
    #[arg(long, value_name = "yes|no", value_parser = crate::args::yes_or_no)]
    nested_virtualization: Option<bool>,
    /// Finish as soon as the VM can start, and copy its disks in the background
    #[arg(long, conflicts_with = "delete_replaced")]
    instant: bool,
    /// Start the VM after the restore
    #[arg(long, conflicts_with = "no_wait")]
    start: bool,
    /// Only check the request, and list what the restore would omit or detach
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    wait: LongWait,
}

fn cpu_model(text: &str) -> Result<CpuModel, String> {
    serde_json::from_value(text.into()).map_err(|error| error.to_string())
}

pub(super) async fn run(client: &Client, options: Restore, output: Output) -> Result<(), Failure> {
    let mut networks = BTreeMap::new();
    for map in &options.maps {
        let (source, network) = map.rsplit_once('=').ok_or_else(|| {
            Failure::Usage(format!("`{map}` is not a mapping such as lan=isolated"))
        })?;
        networks.insert(source.to_owned(), reference(network)?);
    }
    let request = VmRestore {
        name: options.name,
        in_place: options.in_place,
        delete_replaced: options.delete_replaced,
        undo: options.no_undo.then_some(false),
        host: options.host,
        pool: options.pool,
        local: options.local,
        networks,
        keep_identity: options.keep_identity,
        copy: options.copy,
        instant: options.instant,
        settings: VmUpdate {
            nics: options.no_network.then(Vec::new),
            folders: options.no_folders.then(Vec::new),
            memory: options.memory,
            cpu: options.cpu,
            nested_virtualization: options.nested_virtualization,
            ..VmUpdate::default()
        },
    };
    let mut mapped = VmRestoreMapped::from(request.clone());
    merge(&mut mapped.security_groups, options.map_group);
    let backup = &options.backup;
    if options.dry_run {
        let preview = client.vm_backup_restore_preview(backup, &mapped).await?;
        print_warnings(&preview.warnings);
        return output.object(
            &preview,
            "the restore would be accepted; nothing was changed",
        );
    }
    let started = match mapped.security_groups.is_empty() {
        true => client.vm_backup_restore(backup, &request).await?,
        false => client.vm_backup_restore_mapped(backup, &mapped).await?,
    };
    print_warnings(&started.warnings);
    let what = format!("VM {}", started.vm.name);
    let (doing, done) = (format!("restoring {what}"), format!("{what} restored"));
    let mut text = (options.wait.finish(client, started.task, &doing, done)).await?;
    if options.start {
        let task = client.vm_start(started.vm.id).await?.task;
        let doing = format!("starting {what}");
        waiting::task(client, task, options.wait.timeout, &doing).await?;
        text += " and started";
    }
    if request.instant {
        note("the VM needs the backup target until its disks are copied; see `lqx vm show`");
    }
    if request.in_place && !request.delete_replaced && !options.wait.no_wait {
        note("the replaced volumes were detached and kept; see `lqx volume list`");
    }
    let vm = client.vm_get(started.vm.id).await?;
    crate::commands::vm::revert::note_undo_point(&started.vm, &vm);
    output.object(&vm, text)
}

fn print_warnings(warnings: &[String]) {
    for warning in warnings {
        note(&format!("warning: {warning}"));
    }
}
