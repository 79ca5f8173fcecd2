//! The options of `lqx pool create` that describe the storage.

use std::path::PathBuf;

use api::names::Ref;
use api::pools::{CephRbd, Iscsi, LvmThin, NvmeTcp, PoolKind, SharedLun};
use api::users::Secret;
use clap::{ArgGroup, Args};

use super::shared_lun::ISCSI_OPTIONS;
use crate::failure::Failure;

/// At most one of these may be given. `--shared-lun` combines with the first two.
const LOCATIONS: [&str; 6] = ["iscsi", "nvme_tcp", "nfs", "lvm", "ceph", "replicated"];
const NOT_SAN: [&str; 4] = ["nfs", "lvm", "ceph", "replicated"];

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("type").required(true).multiple(true)))]
#[command(group(ArgGroup::new("location").args(LOCATIONS)))]
pub(crate) struct Storage {
    /// NFS export dedicated to this pool
    #[arg(long, group = "type", value_name = "SERVER:/PATH")]
    nfs: Option<String>,
    /// Create an LVM thin pool on disks of this host
    #[arg(long, group = "type", value_name = "HOST", requires = "disk")]
    lvm: Option<Ref>,
    /// Ceph monitors, separated by commas, and the name of an RBD pool
    #[arg(long, group = "type", value_name = "MONITORS/POOL", requires = "user")]
    ceph: Option<String>,
    /// iSCSI portal and target name; without --shared-lun, each volume takes a whole LUN
    #[arg(long, group = "type", value_name = "PORTAL/IQN")]
    iscsi: Option<String>,
    /// Keep thin volumes on this LUN, from `lqx pool luns`; repeatable. Without --iscsi or
    /// --nvme-tcp, the hosts must see it already, as through Fibre Channel
    #[arg(long, group = "type", value_name = "WWID", value_delimiter = ',')]
    #[arg(conflicts_with_all = NOT_SAN, conflicts_with_all = ["disk", "mirror", "state_pool"])]
    #[arg(conflicts_with_all = ["data_pool", "namespace", "encrypt"])]
    shared_lun: Vec<String>,
    /// Shared LUN: NVMe/TCP portals, separated by commas, and the subsystem's name
    #[arg(long, value_name = "PORTALS/NQN", requires = "shared_lun")]
    #[arg(conflicts_with_all = ISCSI_OPTIONS)]
    nvme_tcp: Option<String>,
    /// Shared LUN: use the datastore that is on the LUNs, and recover its volumes
    #[arg(long, requires = "shared_lun", conflicts_with = "erase", conflicts_with_all = NOT_SAN)]
    #[arg(conflicts_with = "state_pool")]
    attach: bool,
    /// With --attach: fence the hosts of another cluster that has not detached the datastore
    #[arg(long, requires = "attach", conflicts_with = "erase", conflicts_with_all = NOT_SAN)]
    #[arg(conflicts_with = "state_pool")]
    take_over: bool,
    /// iSCSI: further portals for multipath, as PORTAL or PORTAL/IQN, separated by commas
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["nfs", "lvm", "ceph"])]
    portals: Option<Vec<String>>,
    /// Disk to use, from `lqx pool disks`: ID for LVM, HOST:ID for a replicated pool; repeatable
    #[arg(long, value_name = "ID", value_delimiter = ',', conflicts_with_all = ["nfs", "ceph", "iscsi"])]
    disk: Vec<String>,
    /// LVM: mirror two disks (RAID 1)
    #[arg(long, conflicts_with_all = ["nfs", "ceph", "iscsi"])]
    mirror: bool,
    /// Destroy the existing data on this disk or LUN, named as in --disk or --shared-lun; repeatable
    #[arg(long, value_name = "ID", value_delimiter = ',', conflicts_with_all = ["nfs", "ceph"])]
    erase: Vec<String>,
    /// Ceph or CHAP user
    #[arg(long, requires = "secret_file", conflicts_with_all = ["nfs", "lvm"])]
    user: Option<String>,
    /// File that contains the Ceph key or the CHAP secret
    #[arg(long, value_name = "FILE", requires = "user")]
    secret_file: Option<PathBuf>,
    /// iSCSI: user name with which the target must authenticate itself (mutual CHAP)
    #[arg(long, value_name = "USER", requires_all = ["user", "mutual_secret_file"])]
    #[arg(conflicts_with_all = ["nfs", "lvm", "ceph"])]
    mutual_user: Option<String>,
    /// iSCSI: file that contains the target's secret for mutual CHAP
    #[arg(long, value_name = "FILE", requires = "mutual_user")]
    mutual_secret_file: Option<PathBuf>,
    /// Ceph: keep the data in this pool, such as an erasure-coded one
    #[arg(long, value_name = "POOL", conflicts_with_all = ["nfs", "lvm", "iscsi"], requires = "ceph")]
    data_pool: Option<String>,
    /// Ceph: use this existing RBD namespace
    #[arg(long, value_name = "NAME", conflicts_with_all = ["nfs", "lvm", "iscsi"], requires = "ceph")]
    namespace: Option<String>,
    /// Ceph: encrypt all traffic
    #[arg(long, conflicts_with_all = ["nfs", "lvm", "iscsi"], requires = "ceph")]
    encrypt: bool,
    /// iSCSI: NFS or Ceph pool for UEFI variables, TPM state and saved memory
    #[arg(long, value_name = "POOL", conflicts_with_all = ["nfs", "ceph", "lvm"])]
    state_pool: Option<Ref>,
}

fn split(text: &str, separator: &str, expected: &str) -> Result<(String, String), Failure> {
    let parts = text
        .split_once(separator)
        .map(|(left, right)| (left.to_owned(), right.to_owned()));
    parts.ok_or_else(|| Failure::Usage(format!("`{text}` is not {expected}")))
}

/// The key in what `ceph auth get` prints, if that has exactly one.
fn key_in_keyring(text: &str) -> Option<&str> {
    let settings = text.lines().filter_map(|line| line.split_once('='));
    let mut keys = settings.filter(|(name, _)| name.trim() == "key" && text.contains("[client."));
    keys.next()
        .filter(|_| keys.next().is_none())
        .map(|(_, key)| key)
}

pub(super) fn read_secret(path: PathBuf) -> Result<Secret, Failure> {
    match crate::text::read_file(&path) {
        Ok(text) => Ok(Secret(
            key_in_keyring(&text).unwrap_or(&text).trim().to_owned(),
        )),
        Err(Failure::Here { what, source }) => Err(Failure::Usage(format!("{what}: {source}"))),
        Err(other) => Err(other),
    }
}

pub(super) fn nfs(location: &str) -> Result<PoolKind, Failure> {
    let expected = "an NFS export such as nas.example.org:/srv/vms";
    let (server, export) = split(location, ":/", expected)?;
    Ok(PoolKind::Nfs {
        server: server.trim_matches(['[', ']']).to_owned(),
        export: format!("/{export}"),
    })
}

/// The target at `PORTAL/IQN`, without credentials.
pub(super) fn iscsi(location: &str) -> Result<Iscsi, Failure> {
    let expected = "a target such as san/iqn.2025-01.org.example:vms";
    let (portal, target) = split(location, "/", expected)?;
    Ok(Iscsi {
        portal,
        portals: None,
        target,
        user: None,
        secret: None,
        mutual_user: None,
        mutual_secret: None,
        state_pool: None,
    })
}

pub(super) fn nvme_tcp(location: &str) -> Result<NvmeTcp, Failure> {
    let expected = "an NVMe subsystem such as san-a,san-b/nqn.2025-01.org.example:vms";
    let (portals, subsystem) = split(location, "/", expected)?;
    Ok(NvmeTcp {
        portals: portals.split(',').map(str::to_owned).collect(),
        subsystem,
    })
}

impl Storage {
    /// The values of `--disk` and `--erase`.
    pub(super) fn disks(&self) -> (&[String], &[String]) {
        (&self.disk, &self.erase)
    }

    pub(super) fn into_kind(self) -> Result<PoolKind, Failure> {
        let secret = self.secret_file.map(read_secret).transpose()?;
        Ok(if let Some(host) = self.lvm {
            PoolKind::LvmThin(LvmThin {
                host,
                disks: self.disk,
                mirrored: self.mirror,
                erase: self.erase,
            })
        } else if let Some(ceph) = self.ceph {
            let (monitors, pool) = split(&ceph, "/", "a Ceph pool such as mon1,mon2/vms")?;
            let user = self
                .user
                .unwrap_or_default()
                .trim_start_matches("client.")
                .to_owned();
            PoolKind::CephRbd(CephRbd {
                monitors: monitors.split(',').map(str::to_owned).collect(),
                pool,
                user,
                key: secret,
                data_pool: self.data_pool,
                namespace: self.namespace,
                encrypt: self.encrypt.then_some(true),
            })
        } else if let Some(location) = self.nfs {
            nfs(&location)?
        } else {
            let target = match self.iscsi {
                Some(location) => Some(Iscsi {
                    portals: self.portals,
                    user: self.user,
                    secret,
                    mutual_user: self.mutual_user,
                    mutual_secret: self.mutual_secret_file.map(read_secret).transpose()?,
                    state_pool: self.state_pool,
                    ..iscsi(&location)?
                }),
                None if self.user.is_some() || self.portals.is_some() => {
                    let text = "--portals and the CHAP options need --iscsi";
                    return Err(Failure::Usage(text.to_owned()));
                }
                None => None,
            };
            match target {
                Some(_) if self.shared_lun.is_empty() && !self.erase.is_empty() => {
                    let text = "with --iscsi, --erase needs --shared-lun";
                    return Err(Failure::Usage(text.to_owned()));
                }
                Some(target) if self.shared_lun.is_empty() => PoolKind::Iscsi(target),
                target => PoolKind::SharedLun(SharedLun {
                    luns: self.shared_lun,
                    iscsi: target,
                    nvme_tcp: self.nvme_tcp.as_deref().map(nvme_tcp).transpose()?,
                    erase: self.erase,
                    attach: self.attach,
                    take_over: self.take_over,
                }),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::key_in_keyring;

    #[test]
    fn only_a_keyring_with_one_key_gives_a_key() {
        let keyring = "[client.lqx]\n\tkey = AQ==\n\tcaps mon = \"profile rbd\"\n";
        assert_eq!(key_in_keyring(keyring).map(str::trim), Some("AQ=="));
        assert_eq!(key_in_keyring(&keyring.repeat(2)), None);
        assert_eq!(key_in_keyring("key=a password"), None);
    }
}
