//! `lqx pool create --replicated` and `lqx pool recover`.

use api::client::Client;
use api::names::Name;
use api::pools::replicated::{PoolRecover, Replicated, ReplicationPlanRequest};
use api::pools::{PoolCreate, PoolKind};
use api::units::Mib;
use clap::Args;

use super::storage::Storage;
use super::{disk_names, plan};
use crate::args::Wait;
use crate::failure::Failure;
use crate::output::Output;
use crate::size;
use crate::waiting::{created, finish};

const OTHER_TYPES: [&str; 5] = ["nfs", "lvm", "ceph", "iscsi", "shared_lun"];

#[derive(Debug, Args)]
pub(crate) struct Settings {
    /// Keep three copies of all data on the disks of three or more hosts
    #[arg(long, group = "type")]
    #[arg(conflicts_with_all = ["mirror", "user", "secret_file", "state_pool"])]
    #[arg(conflicts_with_all = ["mutual_user", "mutual_secret_file", "portals"])]
    replicated: bool,
    /// Replicated: use every blank disk of every host
    #[arg(long, conflicts_with_all = OTHER_TYPES)]
    all_blank_disks: bool,
    /// Replicated: cache and working memory for each disk [default: 4G, or 1G for small disks]
    #[arg(long, value_name = "SIZE", value_parser = size::parse, conflicts_with_all = OTHER_TYPES)]
    disk_memory: Option<Mib>,
    /// Replicated: how long a disk or host may be absent before its data is rebuilt [default: 600]
    #[arg(long, value_name = "SECONDS", conflicts_with_all = OTHER_TYPES)]
    #[arg(value_parser = clap::value_parser!(u32).range(10..=86_400))]
    rebuild_delay: Option<u32>,
    /// Replicated: part of each disk that stays free [default: 10]
    #[arg(long, value_name = "PERCENT", conflicts_with_all = OTHER_TYPES)]
    #[arg(value_parser = clap::value_parser!(u8).range(5..=99))]
    reserve: Option<u8>,
    /// Replicated: only show the plan
    #[arg(long, conflicts_with_all = OTHER_TYPES)]
    dry_run: bool,
    /// Replicated: accept the plan without a prompt
    #[arg(long, conflicts_with_all = OTHER_TYPES)]
    yes: bool,
}

impl Settings {
    pub(super) fn is_selected(&self) -> bool {
        self.replicated
    }

    pub(super) async fn create(
        &self,
        client: &Client,
        name: Name,
        storage: &Storage,
        wait: &Wait,
        output: Output,
    ) -> Result<(), Failure> {
        let (disks, erase) = storage.disks();
        if disks.is_empty() && !self.all_blank_disks {
            return Err(Failure::Usage(
                "--replicated needs --all-blank-disks or --disk HOST:ID; see `lqx pool disks`"
                    .to_owned(),
            ));
        }
        let request = ReplicationPlanRequest {
            all_blank_disks: self.all_blank_disks,
            disks: disk_names::choices(disks, erase)?,
            disk_memory_mib: self.disk_memory,
            reserve_percent: self.reserve,
        };
        // With an existing pool, the server would plan additional disks for that pool.
        let pools = client.pool_list().await?.items;
        if let Some(pool) = pools
            .iter()
            .find(|it| matches!(it.kind, PoolKind::Replicated(_)))
        {
            return Err(Failure::Ended(format!(
                "a cluster can have one replicated pool, and this one has `{}`; \
                 extend it with `lqx pool add-disk`",
                pool.name
            )));
        }
        let planned = client.pool_plan(&request).await?;
        if self.dry_run {
            return output.object(&planned, plan::text(&planned));
        }
        let what = format!("pool {name}");
        let kind = PoolKind::Replicated(Replicated {
            disks: plan::confirm(&planned, &format!("create {what}"), self.yes)?,
            disk_memory_mib: self.disk_memory,
            rebuild_delay_seconds: self.rebuild_delay,
            reserve_percent: self.reserve,
        });
        let accepted = client.pool_create(&PoolCreate { name, kind }).await?;
        output.object(
            &accepted.object,
            created(client, accepted.task, wait, &what).await?,
        )
    }
}

#[derive(Debug, Args)]
pub(crate) struct Recover {
    /// Name for the pool; its present name if the cluster still lists it
    name: Name,
    /// Continue although some of the pool's disks are missing; the newest data may be on them
    #[arg(long)]
    without_missing_disks: bool,
    #[command(flatten)]
    wait: Wait,
}

pub(super) async fn recover(
    client: &Client,
    options: Recover,
    output: Output,
) -> Result<(), Failure> {
    let request = PoolRecover {
        name: options.name,
        without_missing_disks: options.without_missing_disks,
    };
    let accepted = client.pool_recover(&request).await?;
    let doing = format!("recovering pool {}", request.name);
    finish(client, accepted.task, &options.wait, &doing).await?;
    let done = format!("pool {} recovered; see `lqx volume list`", request.name);
    output.object(&accepted.object, options.wait.outcome(&doing, done))
}
