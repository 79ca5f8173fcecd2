//! `lqx pool`.

use api::client::Client;
use api::names::{Name, Ref};
use api::pools::{LunImport, Pool, PoolCreate, PoolKind, PoolUpdate};
use clap::Subcommand;

use crate::args::Wait;
use crate::failure::Failure;
use crate::output::{Details, Output, cause, time, word};
use crate::waiting::{created, deleted};
use crate::{limits, size};

mod set;
mod storage;

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List pools
    List,
    /// Show a pool
    Show {
        /// Pool name or ID
        pool: Ref,
    },
    /// List a host's disks, with the IDs that LVM pools use
    Disks {
        /// Host name or ID
        host: Ref,
    },
    /// Use an existing LUN of an iSCSI pool as a volume, keeping its data
    ImportLun {
        /// Pool name or ID
        pool: Ref,
        /// LUN number
        lun: u32,
        /// Name of the new volume
        name: Name,
        #[command(flatten)]
        wait: Wait,
    },
    /// Create a pool on an NFS export, a host's disks, a Ceph cluster or an iSCSI target
    #[command(after_help = "Examples:
  lqx pool create shared --nfs nas.example.org:/srv/vms
  lqx pool create fast --lvm host-1 --disk eui.01a2,eui.01a3 --mirror
  lqx pool create rbd --ceph mon1,mon2/vms --user lqx --secret-file lqx.key
  lqx pool create san --iscsi 192.0.2.7/iqn.2025-01.org.example:vms")]
    #[command(
        override_usage = "lqx pool create [OPTIONS] <NAME> <--nfs|--lvm|--ceph|--iscsi> <LOCATION>"
    )]
    Create {
        /// Name of the new pool
        name: Name,
        #[command(flatten)]
        storage: Box<storage::Storage>,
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
    /// Delete a pool that has no volumes; files on the server are kept
    Delete {
        /// Pool name or ID
        pool: Ref,
        #[command(flatten)]
        wait: Wait,
    },
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::List => {
            let pools = client.pool_list().await?.items;
            let headers = ["name", "state", "location", "volumes", "message"];
            output.list(&pools, &headers, |pool| {
                vec![
                    pool.name.to_string(),
                    word(&pool.phase),
                    location(pool),
                    pool.volumes.to_string(),
                    cause(&pool.condition),
                ]
            })
        }
        Command::Show { pool } => {
            let pool = client.pool_get(&pool).await?;
            let mut details = Details::of(&pool.name, pool.id);
            details
                .add("State", word(&pool.phase))
                .add("Location", location(&pool))
                .add("Volumes", pool.volumes)
                .joined("Limits", limits::show("", &pool.limits))
                .add("Created", time(pool.created_at))
                .joined("Unsupported", pool.unsupported.iter().map(word));
            let capacities = crate::failure::if_supported(client.capacity_list().await)?;
            let mut capacities = capacities.into_iter().flat_map(|list| list.items);
            if let Some(storage) = capacities.find(|it| it.pool == Some(pool.id)) {
                super::space::describe(&mut details, &storage);
            }
            if let Some(status) = &pool.status {
                details
                    .joined(
                        "Metadata used",
                        status.metadata_percent.map(|it| format!("{it} %")),
                    )
                    .joined("Warning", &status.warning)
                    .each("LUN", status.luns.iter().map(describe));
            }
            details.conditions(&pool.condition);
            output.object(&pool, details)
        }
        Command::Disks { host } => {
            let disks = client.host_disk_list(&host).await?.items;
            output.list(
                &disks,
                &["id", "device", "size", "model", "contents", "unusable"],
                |it| {
                    vec![
                        it.id.clone().unwrap_or_default(),
                        it.disk.name.clone(),
                        size::bytes(it.disk.size_bytes),
                        it.disk.model.clone(),
                        it.disk.content.clone(),
                        it.unusable.clone().unwrap_or_default(),
                    ]
                },
            )
        }
        Command::ImportLun {
            pool,
            lun,
            name,
            wait,
        } => {
            let what = format!("volume {name}");
            let accepted = client
                .pool_lun_import(&pool, &LunImport { lun, name })
                .await?;
            output.object(
                &accepted.object,
                created(client, accepted.task, &wait, &what).await?,
            )
        }
        Command::Create {
            name,
            storage,
            wait,
        } => {
            let kind = storage.into_kind()?;
            let what = format!("pool {name}");
            let accepted = client.pool_create(&PoolCreate { name, kind }).await?;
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
        Command::Delete { pool, wait } => {
            let removal = client.pool_delete(&pool).await?;
            let what = format!("pool {pool}");
            output.object(&removal, deleted(client, removal.task, &wait, &what).await?)
        }
    }
}

fn location(pool: &Pool) -> String {
    match &pool.kind {
        PoolKind::Nfs { server, export } => format!("{server}:{export}"),
        PoolKind::LvmThin(lvm) if lvm.mirrored => format!("lvm mirror {}", lvm.disks.join(",")),
        PoolKind::LvmThin(lvm) => format!("lvm {}", lvm.disks.join(",")),
        PoolKind::CephRbd(ceph) => format!("ceph {}/{}", ceph.monitors.join(","), ceph.pool),
        PoolKind::Iscsi(iscsi) => format!("iscsi {}/{}", iscsi.portal, iscsi.target),
    }
}

fn describe(lun: &api::pools::Lun) -> String {
    let contents = match lun.volume {
        Some(volume) => format!("volume {volume}"),
        None if lun.blank => "blank".to_owned(),
        None => "holds data".to_owned(),
    };
    let fencing = if lun.reservations {
        ""
    } else {
        ", no persistent reservations"
    };
    format!(
        "{}: {}, {contents}{fencing}",
        lun.number,
        size::bytes(lun.size_bytes)
    )
}
