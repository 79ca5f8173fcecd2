//! Shared-LUN pools: `lqx pool luns`, `add-lun` and `detach`, and their part of `lqx pool show`.

use std::path::PathBuf;
use std::time::Instant;

use api::client::Client;
use api::hosts::HostPhase;
use api::names::Ref;
use api::pools::{
    Datastore, DatastoreAccess, Iscsi, LunScan, Pool, PoolKind, PoolUpdate, SharedLun,
};
use clap::{Args, Subcommand};

use super::storage;
use crate::args::Wait;
use crate::failure::Failure;
use crate::names::{Kind, Names};
use crate::output::{Details, Output, joined, note};
use crate::size;
use crate::waiting::{POLL_EVERY, finish, retry};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// List the LUNs that a host sees, with their WWIDs and contents
    #[command(after_help = "\
Without a pool or a target, lists the LUNs on the host's Fibre Channel and SAS adapters.

Examples:
  lqx pool luns --iscsi 192.0.2.7/iqn.2025-01.org.example:vms
  lqx pool luns --nvme-tcp 192.0.2.7,198.51.100.7/nqn.2025-01.org.example:vms
  lqx pool luns san --host host-2")]
    Luns(Box<Scan>),
    /// Add LUNs to a shared-LUN pool; they cannot be removed again
    #[command(after_help = "Examples:\n  lqx pool add-lun san naa.6001405b")]
    AddLun(AddLun),
    /// Remove a shared-LUN pool from the cluster, and leave its volumes on the LUNs
    #[command(after_help = "\
No VM may use the pool's volumes. To recover them, create a pool on the same LUNs with --attach.")]
    Detach {
        /// Pool name or ID
        pool: Ref,
        #[command(flatten)]
        wait: Wait,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Scan {
    /// Shared-LUN pool whose target and credentials to use
    #[arg(conflicts_with_all = ["iscsi", "nvme_tcp"], conflicts_with_all = ISCSI_OPTIONS)]
    pool: Option<Ref>,
    /// Host that scans [default: the first host that is up]
    #[arg(long)]
    host: Option<Ref>,
    /// iSCSI portal and target name
    #[arg(long, value_name = "PORTAL/IQN")]
    iscsi: Option<String>,
    /// NVMe/TCP portals, separated by commas, and the subsystem's name
    #[arg(long, value_name = "PORTALS/NQN")]
    #[arg(conflicts_with = "iscsi", conflicts_with_all = ISCSI_OPTIONS)]
    nvme_tcp: Option<String>,
    /// iSCSI: further portals, as PORTAL or PORTAL/IQN, separated by commas
    #[arg(long, value_delimiter = ',', requires = "iscsi")]
    portals: Option<Vec<String>>,
    /// iSCSI: CHAP user
    #[arg(long, requires_all = ["iscsi", "secret_file"])]
    user: Option<String>,
    /// iSCSI: file that contains the CHAP secret
    #[arg(long, value_name = "FILE", requires = "user")]
    secret_file: Option<PathBuf>,
    /// iSCSI: user name with which the target must authenticate itself (mutual CHAP)
    #[arg(long, value_name = "USER", requires_all = ["user", "mutual_secret_file"])]
    mutual_user: Option<String>,
    /// iSCSI: file that contains the target's secret for mutual CHAP
    #[arg(long, value_name = "FILE", requires = "mutual_user")]
    mutual_secret_file: Option<PathBuf>,
}

pub(super) const ISCSI_OPTIONS: [&str; 5] = [
    "portals",
    "user",
    "secret_file",
    "mutual_user",
    "mutual_secret_file",
];

#[derive(Debug, Args)]
pub(crate) struct AddLun {
    /// Pool name or ID
    pool: Ref,
    /// LUNs to add, from `lqx pool luns POOL`
    #[arg(value_name = "WWID", value_delimiter = ',', required = true)]
    luns: Vec<String>,
    /// Destroy the existing data on this LUN; repeatable
    #[arg(long, value_name = "WWID", value_delimiter = ',')]
    erase: Vec<String>,
    #[command(flatten)]
    wait: Wait,
}

pub(super) async fn run(client: &Client, command: Command, output: Output) -> Result<(), Failure> {
    match command {
        Command::Luns(options) => scan(client, *options, output).await,
        Command::AddLun(options) => add(client, options, output).await,
        Command::Detach { pool, wait } => {
            let pool = client.pool_get(&pool).await?;
            // The same request would abandon the volumes of a replicated pool.
            let luns = settings(&pool)?.luns.join(",");
            let removal = client.pool_delete_force(pool.id).await?;
            let doing = format!("detaching pool {}", pool.name);
            finish(client, removal.task, &wait, &doing).await?;
            let done = format!("pool {} detached; its volumes stay on {luns}", pool.name);
            output.object(&removal, wait.outcome(&doing, done))
        }
    }
}

fn settings(pool: &Pool) -> Result<&SharedLun, Failure> {
    match &pool.kind {
        PoolKind::SharedLun(settings) => Ok(settings),
        _ => Err(Failure::Usage(format!(
            "pool {} is not a shared-LUN pool",
            pool.name
        ))),
    }
}

/// The settings for an update that changes nothing.
pub(super) fn unchanged(settings: &SharedLun) -> SharedLun {
    SharedLun {
        luns: settings.luns.clone(),
        iscsi: settings.iscsi.clone().map(|iscsi| Iscsi {
            portals: None,
            mutual_user: None,
            ..iscsi
        }),
        nvme_tcp: settings.nvme_tcp.clone(),
        ..SharedLun::default()
    }
}

async fn first_host_up(client: &Client) -> Result<Ref, Failure> {
    let hosts = client.host_list().await?.items.into_iter();
    let up = hosts.filter(|host| matches!(host.phase, HostPhase::Up) && !host.witness);
    up.min_by(|a, b| a.name.cmp(&b.name))
        .map(|host| Ref::Name(host.name))
        .ok_or_else(|| Failure::Ended("no host is up; see `lqx host list`".to_owned()))
}

async fn scan(client: &Client, options: Scan, output: Output) -> Result<(), Failure> {
    let read = |file: Option<PathBuf>| file.map(storage::read_secret).transpose();
    let iscsi = match &options.iscsi {
        Some(location) => Some(Iscsi {
            portals: options.portals,
            user: options.user,
            secret: read(options.secret_file)?,
            mutual_user: options.mutual_user,
            mutual_secret: read(options.mutual_secret_file)?,
            ..storage::iscsi(location)?
        }),
        None => None,
    };
    let nvme_tcp = options.nvme_tcp.as_deref();
    let request = LunScan {
        iscsi,
        nvme_tcp: nvme_tcp.map(storage::nvme_tcp).transpose()?,
        pool: options.pool,
    };
    let host = match options.host {
        Some(host) => host,
        None => first_host_up(client).await?,
    };
    let luns = client.host_lun_scan(&host, &request).await?.luns;
    if luns.is_empty() {
        note(&format!(
            "host {host} sees no LUNs; check that the array presents them to this host"
        ));
    }
    let names = Names::load(client, output, &[Kind::Pool]).await?;
    let headers = ["wwid", "size", "vendor", "paths", "contents", "pool"];
    output.list(&luns, &headers, |lun| {
        vec![
            lun.wwid.clone(),
            size::bytes(lun.size_bytes),
            lun.vendor.clone(),
            lun.paths.to_string(),
            lun.contents.as_deref().unwrap_or("blank").to_owned(),
            lun.pool.map(|id| names.of(id.0)).unwrap_or_default(),
        ]
    })
}

async fn add(client: &Client, options: AddLun, output: Output) -> Result<(), Failure> {
    let pool = client.pool_get(&options.pool).await?;
    let (id, what) = (pool.id, joined(&options.luns));
    let mut new = unchanged(settings(&pool)?);
    new.luns.extend(options.luns);
    new.erase = options.erase;
    let update = PoolUpdate {
        kind: Some(PoolKind::SharedLun(new)),
        ..PoolUpdate::default()
    };
    let mut pool = client.pool_update(id, &update).await?;
    let doing = format!("adding {what} to pool {}", pool.name);
    if options.wait.no_wait {
        let message = format!("{doing} in the background; see `lqx pool show`");
        return output.object(&pool, message);
    }
    // The addition has no task. The reply has the WWIDs in the cluster's spelling.
    let adding = |pool: &Pool| pool.datastore.clone().unwrap_or_default().adding;
    let (wanted, started) = (adding(&pool), Instant::now());
    while adding(&pool).iter().any(|lun| wanted.contains(lun)) {
        if started.elapsed() >= options.wait.timeout {
            return Err(Failure::Timeout(format!(
                "{doing}: still running after {} s; see `lqx pool show`",
                options.wait.timeout.as_secs()
            )));
        }
        tokio::time::sleep(POLL_EVERY).await;
        pool = retry(async || client.pool_get(id).await).await?;
    }
    let present = &settings(&pool)?.luns;
    let failure = (pool.datastore.as_ref()).and_then(|it| it.add_failure.as_ref());
    match failure {
        Some(failure) => Err(Failure::Ended(format!(
            "{doing} failed: {}; {}",
            failure.cause, failure.next
        ))),
        None if !wanted.iter().all(|lun| present.contains(lun)) => Err(Failure::Ended(format!(
            "{doing} failed, and another update has cleared the cause; try again"
        ))),
        None => output.object(&pool, format!("{what} added to pool {}", pool.name)),
    }
}

pub(super) fn location(settings: &SharedLun) -> String {
    let count = settings.luns.len();
    let luns = format!("{count} shared LUN{}", if count == 1 { "" } else { "s" });
    match (&settings.iscsi, &settings.nvme_tcp) {
        (Some(iscsi), _) => format!("{luns}, iscsi {}/{}", iscsi.portal, iscsi.target),
        (None, Some(nvme)) => {
            let portals = nvme.portals.join(",");
            format!("{luns}, nvme-tcp {portals}/{}", nvme.subsystem)
        }
        (None, None) => luns,
    }
}

/// Adds the LUNs, and how the hosts share them.
pub(super) fn describe(details: &mut Details, pool: &Pool, names: &Names) {
    let (PoolKind::SharedLun(settings), Some(datastore)) = (&pool.kind, &pool.datastore) else {
        return;
    };
    let Datastore {
        adding,
        add_failure,
        ..
    } = datastore;
    for wwid in settings.luns.iter().filter(|it| !adding.contains(it)) {
        let mut measured = pool.status.iter().flat_map(|status| &status.luns);
        match measured.find(|lun| lun.wwid == *wwid) {
            Some(lun) => details.add("LUN", format!("{wwid}: {}", size::bytes(lun.size_bytes))),
            None => details.add("LUN", wwid),
        };
    }
    details.each("LUN", adding.iter().map(|it| format!("{it}: being added")));
    if let Some(failure) = add_failure {
        details
            .add("LUNs not added", &failure.cause)
            .add("Next step", &failure.next);
    }
    let fencing = match datastore.reservations {
        true => "persistent reservations",
        false => "none, so VMs do not fail over automatically",
    };
    let owner = datastore.metadata_owner.map(|host| names.of(host.0));
    details
        .add("Fencing", fencing)
        .add("Metadata owner", owner.as_deref().unwrap_or("none"));
    for member in &datastore.hosts {
        let access = match member.access {
            DatastoreAccess::Admitted if pool.unreachable_hosts.contains(&member.host) => {
                "unreachable, not fenced"
            }
            DatastoreAccess::Admitted => "admitted",
            DatastoreAccess::Fencing => "being fenced; its former VMs wait",
            DatastoreAccess::Fenced => "fenced until it returns",
        };
        details.add("Access", format!("{}: {access}", names.of(member.host.0)));
    }
}
