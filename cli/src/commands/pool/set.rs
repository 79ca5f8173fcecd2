//! `lqx pool set`.

use std::path::PathBuf;

use api::client::Client;
use api::names::{Name, Ref};
use api::pools::{PoolKind, PoolUpdate, SharedLun};
use clap::Args;

use super::{shared_lun, storage};
use crate::failure::Failure;
use crate::output::Output;

const CONNECTION: [&str; 5] = ["nfs", "monitors", "user", "secret_file", "encrypt"];
const NOT_ISCSI: [&str; 5] = ["nfs", "monitors", "encrypt", "reserve", "rebuild_delay"];

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("change").required(true).multiple(true))]
#[command(override_usage = "lqx pool set <OPTIONS> <POOL>")]
#[command(after_help = "\
The storage must hold the same data. An NFS address changes only while no VM uses the pool. New
Ceph settings take effect when a VM starts or migrates. A host uses new CHAP credentials once it has
no LUN in use. A new Ceph monitor or iSCSI portal requires the pool's secrets again.

Examples:
  lqx pool set shared --name archive
  lqx pool set rbd --monitors mon1,mon2,mon3 --secret-file lqx.key")]
pub(crate) struct Set {
    /// Pool name or ID
    pool: Ref,
    /// New name
    #[arg(long, group = "change")]
    name: Option<Name>,
    /// NFS: new address of the export
    #[arg(long, value_name = "SERVER:/PATH", group = "change")]
    #[arg(conflicts_with_all = ["monitors", "user", "secret_file"])]
    nfs: Option<String>,
    /// Ceph: monitors, separated by commas
    #[arg(long, value_delimiter = ',', group = "change")]
    monitors: Option<Vec<String>>,
    /// Ceph or CHAP user
    #[arg(long, requires = "secret_file", group = "change")]
    user: Option<String>,
    /// File that contains the Ceph key or the CHAP secret
    #[arg(long, value_name = "FILE", group = "change")]
    secret_file: Option<PathBuf>,
    /// iSCSI: user name with which the target must authenticate itself (mutual CHAP)
    #[arg(
        long,
        value_name = "USER",
        requires = "mutual_secret_file",
        group = "change"
    )]
    #[arg(conflicts_with_all = NOT_ISCSI)]
    mutual_user: Option<String>,
    /// iSCSI: file that contains the target's secret for mutual CHAP
    #[arg(long, value_name = "FILE", group = "change", conflicts_with_all = NOT_ISCSI)]
    mutual_secret_file: Option<PathBuf>,
    /// iSCSI: stop authenticating the target
    #[arg(long, group = "change", conflicts_with_all = NOT_ISCSI)]
    #[arg(conflicts_with_all = ["mutual_user", "mutual_secret_file"])]
    no_mutual_chap: bool,
    /// All further iSCSI portals (PORTAL or PORTAL/IQN), or all NVMe/TCP portals, separated by commas
    #[arg(long, value_delimiter = ',', group = "change", conflicts_with_all = NOT_ISCSI)]
    portals: Option<Vec<String>>,
    /// iSCSI: remove the further portals
    #[arg(long, group = "change", conflicts_with_all = NOT_ISCSI)]
    #[arg(conflicts_with = "portals")]
    no_portals: bool,
    /// Ceph: whether to encrypt all traffic
    #[arg(long, value_name = "BOOL", group = "change", conflicts_with = "nfs")]
    encrypt: Option<bool>,
    /// Replicated: part of each disk that stays free
    #[arg(long, value_name = "PERCENT", group = "change", conflicts_with_all = CONNECTION)]
    reserve: Option<u8>,
    /// Replicated: how long a disk or host may be absent before its data is rebuilt
    #[arg(long, value_name = "SECONDS", group = "change", conflicts_with_all = CONNECTION)]
    rebuild_delay: Option<u32>,
}

impl Set {
    /// The new connection settings, if an option changes them.
    fn kind_over(self, mut kind: PoolKind) -> Result<Option<PoolKind>, Failure> {
        let secret = self.secret_file.map(storage::read_secret).transpose()?;
        let mutual_secret = self
            .mutual_secret_file
            .map(storage::read_secret)
            .transpose()?;
        let portals = self.no_portals.then(Vec::new).or(self.portals);
        let is_mutual = mutual_secret.is_some() || self.no_mutual_chap;
        let is_iscsi = is_mutual || portals.is_some();
        let changes_access = secret.is_some() || self.encrypt.is_some() || is_iscsi;
        let is_tuning = self.reserve.is_some() || self.rebuild_delay.is_some();
        if let PoolKind::SharedLun(settings) = &mut kind {
            *settings = shared_lun::unchanged(settings);
        }
        match (&mut kind, self.nfs, self.monitors) {
            (PoolKind::Replicated(settings), ..) if is_tuning => {
                settings.reserve_percent = self.reserve;
                settings.rebuild_delay_seconds = self.rebuild_delay;
            }
            _ if is_tuning => {
                let text = format!("pool {} is not a replicated pool", self.pool);
                return Err(Failure::Usage(text));
            }
            (_, Some(location), _) => return storage::nfs(&location).map(Some),
            (_, None, None) if !changes_access => return Ok(None),
            (PoolKind::CephRbd(ceph), None, monitors) if !is_iscsi => {
                if let Some(monitors) = monitors {
                    ceph.monitors = monitors;
                }
                if let Some(user) = self.user {
                    user.trim_start_matches("client.")
                        .clone_into(&mut ceph.user);
                }
                ceph.key = secret;
                ceph.encrypt = self.encrypt;
            }
            (
                PoolKind::SharedLun(SharedLun {
                    nvme_tcp: Some(nvme),
                    ..
                }),
                None,
                None,
            ) if portals.is_some() && secret.is_none() && !is_mutual => {
                nvme.portals = portals.unwrap_or_default();
            }
            (
                PoolKind::Iscsi(iscsi)
                | PoolKind::SharedLun(SharedLun {
                    iscsi: Some(iscsi), ..
                }),
                None,
                None,
            ) if self.encrypt.is_none() => {
                iscsi.user = self.user.or(iscsi.user.take());
                iscsi.secret = secret;
                iscsi.portals = portals;
                iscsi.mutual_user = self.no_mutual_chap.then(String::new).or(self.mutual_user);
                iscsi.mutual_secret = mutual_secret;
            }
            _ => {
                let text = format!(
                    "these options do not apply to the type of pool {}",
                    self.pool
                );
                return Err(Failure::Usage(text));
            }
        }
        Ok(Some(kind))
    }
}

pub(super) async fn run(client: &Client, mut set: Set, output: Output) -> Result<(), Failure> {
    let pool = client.pool_get(&set.pool).await?;
    let update = PoolUpdate {
        revision: Some(pool.revision),
        name: set.name.take(),
        kind: set.kind_over(pool.kind)?,
        ..PoolUpdate::default()
    };
    let pool = client.pool_update(pool.id, &update).await?;
    output.object(&pool, format!("pool {} updated", pool.name))
}
