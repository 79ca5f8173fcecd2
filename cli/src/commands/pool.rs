//! `lqx pool`.

use api::client::Client;
use api::costs::PlannedRequest;
use api::ids::PoolId;
use api::names::{Name, Ref};
use api::pools::{LockRevocationSet, LunImport, PoolCreate, PoolUpdate};
use api::stored_vms::PoolAttach;
use clap::Subcommand;

use super::dry_run::Confirm;
use crate::args::Wait;
use crate::failure::Failure;
use crate::limits;
use crate::output::{Output, note};
use crate::waiting::{created, deleted};

mod disk_changes;
mod disk_names;
mod evacuate;
mod host_disks;
mod lvm_disks;
mod plan;
mod replicated;
pub(super) mod replication;
mod set;
mod shared_lun;
mod show;
mod storage;
mod stored_vms;
mod survey;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List pools
    List,
    /// Show a pool
    Show {
        /// Pool name or ID
        pool: Ref,
    },
    /// List the hosts' disks, with the IDs that LVM and replicated pools use
    Disks {
        /// Host name or ID [default: all hosts]
        host: Option<Ref>,
    },
    #[command(flatten)]
    DiskChange(disk_changes::Command),
    #[command(flatten)]
    SharedLun(shared_lun::Command),
    /// Return a replicated pool to service from its disks, after reinstalling hosts or moving disks
    Recover(replicated::Recover),
    /// List the VMs in a shared pool that can be registered
    Vms {
        /// Pool name or ID
        pool: Ref,
    },
    /// Add VMs from a shared pool to the cluster, with their disks and snapshots
    Register(stored_vms::Register),
    /// Use an existing LUN of an iSCSI pool as a volume, keeping its data
    ImportLun {
        /// Pool name or ID
        pool: Ref,
        /// LUN number
        lun: u32,
        /// Name of the new volume
        name: Name,
        /// For an encrypted LUN: its label from the key file
        #[arg(long, value_name = "LABEL")]
        key_label: Option<String>,
        #[command(flatten)]
        wait: Wait,
    },
    /// Create a pool on the hosts' disks, an NFS export, a Ceph cluster or a SAN
    #[command(after_help = "Examples:
  lqx pool create fast --replicated --all-blank-disks
  lqx pool create fast --replicated --disk host-1:eui.01a2,host-2:eui.02b7,host-3:eui.03c4
  lqx pool create shared --nfs nas.example.org:/srv/vms
  lqx pool create fast --lvm host-1 --disk eui.01a2,eui.01a3 --mirror
  lqx pool create rbd --ceph mon1,mon2/vms --user lqx --secret-file lqx.key
  lqx pool create san --shared-lun naa.6001405a --iscsi 192.0.2.7/iqn.2025-01.org.example:vms
  lqx pool create san --shared-lun naa.6001405a,naa.6001405b --attach
  lqx pool create luns --iscsi 192.0.2.7/iqn.2025-01.org.example:vms")]
    #[command(
        override_usage = "lqx pool create [OPTIONS] <NAME> <--nfs|--lvm|--ceph|--iscsi> <LOCATION>
       lqx pool create [OPTIONS] <NAME> --shared-lun <WWID> [<--iscsi|--nvme-tcp> <LOCATION>]
       lqx pool create [OPTIONS] <NAME> --replicated <--all-blank-disks|--disk <HOST:ID>>"
    )]
    Create {
        /// Name of the new pool
        name: Name,
        #[command(flatten)]
        storage: Box<storage::Storage>,
        /// NFS, Ceph: use the pool that had this ID in a former cluster, whose hosts are off
        #[arg(long, value_name = "ID", conflicts_with = "replicated")]
        former_id: Option<PoolId>,
        #[command(flatten)]
        replicated: replicated::Settings,
        #[command(flatten)]
        wait: Wait,
    },
    /// Rename a pool, or change the address or credentials of its storage
    Set(set::Set),
    /// Limit a pool's total I/O, divided equally among the disks of running VMs
    #[command(after_help = "Examples:\n  lqx pool limit shared bytes_per_second=500M")]
    Limit {
        /// Pool name or ID
        pool: Ref,
        /// New limits as NAME=VALUE: bytes_per_second, bytes_burst, operations_per_second,
        /// operations_burst. Omitted limits are removed
        #[arg(value_delimiter = ',')]
        limits: Vec<String>,
    },
    /// Allow thin volumes in a pool, up to a percentage of its capacity
    #[command(after_help = "Examples:\n  lqx pool overcommit shared 200")]
    Overcommit(super::space::Overcommit),
    /// Set whether a pool's new volumes must be encrypted
    Encryption {
        /// Pool name or ID
        pool: Ref,
        /// New policy
        policy: super::encryption::Policy,
    },
    /// Set whether hosts revoke a failed host's NFS locks, which shortens a failover
    LockRevocation {
        /// Pool name or ID
        pool: Ref,
        /// New setting; `on` requires that `lqx cluster verify` has passed on the pool
        #[arg(value_parser = ["on", "off"])]
        setting: String,
        /// Confirm that a server of unknown kind ends a client's running writes before it releases
        /// its locks; otherwise a failover can corrupt disks
        #[arg(long)]
        confirm_unknown_server: bool,
    },
    /// Move all volumes and VM state to another pool, so that the pool can be deleted
    #[command(after_help = "Examples:
  lqx pool evacuate old-nas --to san --dry-run
  lqx pool evacuate old-nas --to san --drop-snapshots
  lqx pool evacuate old-nas --cancel")]
    Evacuate(evacuate::Evacuate),
    #[command(flatten)]
    Survey(survey::Command),
    /// Delete a pool that has no volumes, and purge its trash; a server keeps its other files, a
    /// replicated pool's disks are erased
    Delete {
        /// Pool name or ID
        pool: Ref,
        /// Delete an unavailable replicated pool together with its volumes; its disks are not
        /// erased. Detaches a shared-LUN pool
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        confirm: Confirm,
        #[command(flatten)]
        wait: Wait,
    },
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List => show::list(client, output).await,
        Command::Show { pool } => show::show(client, pool, output).await,
        Command::Disks { host: Some(host) } => host_disks::of_host(client, &host, output).await,
        Command::Disks { host: None } => host_disks::of_cluster(client, output).await,
        Command::DiskChange(command) => disk_changes::run(client, command, output).await,
        Command::Survey(command) => survey::run(client, command, output).await,
        Command::SharedLun(command) => shared_lun::run(client, command, output).await,
        Command::Recover(options) => replicated::recover(client, options, output).await,
        Command::Vms { pool } => stored_vms::list(client, &pool, output).await,
        Command::Register(options) => stored_vms::register(client, options, output).await,
        Command::ImportLun {
            pool,
            lun,
            name,
            key_label,
            wait,
        } => {
            let what = format!("volume {name}");
            let request = LunImport {
                lun,
                name,
                key_label,
            };
            let accepted = client.pool_lun_import(&pool, &request).await?;
            output.object(
                &accepted.object,
                created(client, accepted.task, &wait, &what).await?,
            )
        }
        Command::Create {
            name,
            storage,
            former_id,
            replicated,
            wait,
        } => {
            if replicated.is_selected() {
                return replicated
                    .create(client, name, &storage, &wait, output)
                    .await;
            }
            let kind = storage.into_kind()?;
            let what = format!("pool {name}");
            let spec = PoolCreate { name, kind };
            let accepted = match former_id {
                Some(id) => client.pool_attach(&PoolAttach::new(id, spec)).await?,
                None => client.pool_create(&spec).await?,
            };
            output.object(
                &accepted.object,
                created(client, accepted.task, &wait, &what).await?,
            )
        }
        Command::Set(change) => set::run(client, change, output).await,
        Command::Limit { pool, limits } => {
            let limits = limits::only(limits::of_disk(limits::words(&limits))?)?;
            let pool = client
                .pool_update(&pool, &PoolUpdate::of_limits(limits))
                .await?;
            output.object(&pool, format!("pool {}: limits updated", pool.name))
        }
        Command::Overcommit(limit) => limit.of_pool(client, output).await,
        Command::Encryption { pool, policy } => {
            client.pool_encryption_set(&pool, &policy.request()).await?;
            policy.print(&format!("pool {pool}"), output)
        }
        Command::LockRevocation {
            pool,
            setting,
            confirm_unknown_server,
        } => {
            let mut request = LockRevocationSet::default();
            request.enabled = setting == "on";
            request.confirm_unknown_server = confirm_unknown_server;
            let pool = client.pool_lock_revocation_set(&pool, &request).await?;
            let text = format!("pool {}: lock revocation is {setting}", pool.name);
            output.object(&pool, text)
        }
        Command::Evacuate(options) => evacuate::run(client, options, output).await,
        Command::Delete {
            pool,
            force,
            confirm,
            wait,
        } => delete(client, pool, force, confirm, wait, output).await,
    }
}

async fn delete(
    client: &Client,
    pool: Ref,
    force: bool,
    confirm: Confirm,
    wait: Wait,
    output: Output,
) -> Result<(), Failure> {
    // The deletion itself reports a pool that cannot be found.
    let found = client.pool_get(&pool).await.ok();
    if let Some(found) = found.as_ref().filter(|it| it.volumes == 0) {
        survey::confirm_abandoning(client, found, confirm).await?;
    }
    let forced = u8::from(force);
    let planned = PlannedRequest::new("pool_delete", &[("pool", &pool), ("force", &forced)]);
    if !confirm.removal(client, planned, output).await? {
        return Ok(());
    }
    let (status, datastore) = found.map_or((None, None), |it| (it.replication, it.datastore));
    let removal = match force {
        true => client.pool_delete_force(&pool).await?,
        false => client.pool_delete(&pool).await?,
    };
    let what = format!("pool {pool}");
    if force && datastore.is_some() {
        note(&format!("{what}: its volumes stay on the LUNs"));
    }
    if let Some(status) = status.filter(|_| !force) {
        note(&format!(
            "{what}: erasing its {}",
            replication::extent(&status)
        ));
    }
    output.object(&removal, deleted(client, removal.task, &wait, &what).await?)
}
