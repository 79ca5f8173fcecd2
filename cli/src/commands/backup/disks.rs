//! `lqx backup restore-disk` and `lqx backup attach`.

use api::backups::{BackupDiskAttach, BackupDiskRestore};
use api::client::Client;
use api::names::{Name, Ref};
use api::vms::DiskBus;
use clap::Args;

use super::LongWait;
use crate::failure::Failure;
use crate::output::{Output, note};

#[derive(Debug, Args)]
pub(crate) struct BackupDisk {
    /// Backup name or ID
    backup: Ref,
    /// The disk's number or volume name in `lqx backup show` [default: the only disk]
    #[arg(long)]
    disk: Option<String>,
    /// Name of the new volume [default: derived from the original's name]
    #[arg(long)]
    name: Option<Name>,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  lqx backup restore-disk web-20260301-020000 --disk 1 --name web-data")]
pub(crate) struct RestoreDisk {
    #[command(flatten)]
    source: BackupDisk,
    /// Host of the volume [default: that of the original volume]
    #[arg(long)]
    host: Option<Ref>,
    /// Pool for the volume [default: that of the original volume]
    #[arg(long)]
    pool: Option<Ref>,
    /// Restore the disk to local storage
    #[arg(long, conflicts_with = "pool")]
    local: bool,
    #[command(flatten)]
    wait: LongWait,
}

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  lqx backup attach web-20260301-020000 --vm rescue --disk 1")]
pub(crate) struct AttachDisk {
    #[command(flatten)]
    source: BackupDisk,
    /// The VM that gets the disk, running or stopped
    #[arg(long)]
    vm: Ref,
    /// Pool for the temporary volume [default: that of the VM's first disk]
    #[arg(long)]
    pool: Option<Ref>,
    /// Put the temporary volume on the local storage of the VM's host
    #[arg(long, conflicts_with = "pool")]
    local: bool,
    /// Disk bus, such as virtio or nvme [default: as for any new disk]
    #[arg(long, value_parser = disk_bus)]
    bus: Option<DiskBus>,
    #[command(flatten)]
    wait: LongWait,
}

fn disk_bus(text: &str) -> Result<DiskBus, String> {
    serde_json::from_value(text.into()).map_err(|error| error.to_string())
}

impl BackupDisk {
    /// The disk's position. The host refuses a backup without disks, and says why.
    async fn number(&self, client: &Client) -> Result<u32, Failure> {
        let disks = client.vm_backup_get(&self.backup).await?.disks;
        let numbered = || (0_u32..).zip(&disks);
        let found = match &self.disk {
            None => (disks.len() <= 1).then_some(0),
            Some(text) => text.parse().ok().or_else(|| {
                let named = numbered().find(|it| it.1.name.as_str() == text);
                named.map(|it| it.0)
            }),
        };
        found.ok_or_else(|| {
            let all = numbered().map(|(number, disk)| format!("{number} ({})", disk.name));
            let all = Vec::from_iter(all).join(", ");
            Failure::Usage(format!(
                "choose one of the backup's disks with --disk: {all}"
            ))
        })
    }
}

pub(super) async fn restore(
    client: &Client,
    options: RestoreDisk,
    output: Output,
) -> Result<(), Failure> {
    let source = options.source;
    let request = BackupDiskRestore {
        disk: source.number(client).await?,
        name: source.name,
        host: options.host,
        pool: options.pool,
        local: options.local,
    };
    let accepted = (client.vm_backup_restore_disk(&source.backup, &request)).await?;
    let what = format!("volume {}", accepted.object.name);
    let (doing, done) = (format!("restoring {what}"), format!("{what} restored"));
    let text = (options.wait.finish(client, accepted.task, &doing, done)).await?;
    output.object(&client.volume_get(accepted.object.id).await?, text)
}

pub(super) async fn attach(
    client: &Client,
    options: AttachDisk,
    output: Output,
) -> Result<(), Failure> {
    let source = options.source;
    let request = BackupDiskAttach {
        vm: options.vm,
        disk: source.number(client).await?,
        name: source.name,
        pool: options.pool,
        local: options.local,
        bus: options.bus,
    };
    let accepted = (client.vm_backup_attach_disk(&source.backup, &request)).await?;
    let (name, vm) = (&accepted.object.name, &request.vm);
    let doing = format!("attaching volume {name} to VM {vm}");
    let done = format!("volume {name} attached to VM {vm}, read-only");
    let text = (options.wait.finish(client, accepted.task, &doing, done)).await?;
    note("detach the disk when you are done, which deletes the volume");
    output.object(&client.volume_get(accepted.object.id).await?, text)
}
