//! The options of `lqx pool create` that describe the storage.

use std::path::PathBuf;

use api::names::Ref;
use api::pools::{CephRbd, Iscsi, LvmThin, PoolKind};
use api::users::Secret;
use clap::{ArgGroup, Args};

use crate::failure::Failure;

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("type").required(true)))]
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
    /// iSCSI portal and target name
    #[arg(long, group = "type", value_name = "PORTAL/IQN")]
    iscsi: Option<String>,
    /// iSCSI: further portals of the target for multipath, separated by commas
    #[arg(long, value_delimiter = ',', conflicts_with_all = ["nfs", "lvm", "ceph"])]
    portals: Option<Vec<String>>,
    /// Disk to use, from `lqx pool disks`: ID for LVM, HOST:ID for a replicated pool; repeatable
    #[arg(long, value_name = "ID", value_delimiter = ',', conflicts_with_all = ["nfs", "ceph", "iscsi"])]
    disk: Vec<String>,
    /// LVM: mirror two disks (RAID 1)
    #[arg(long, conflicts_with_all = ["nfs", "ceph", "iscsi"])]
    mirror: bool,
    /// Destroy the existing data on this disk, named as in --disk; repeatable
    #[arg(long, value_name = "ID", value_delimiter = ',', conflicts_with_all = ["nfs", "ceph", "iscsi"])]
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
        } else if let Some(iscsi) = self.iscsi {
            let (portal, target) = split(
                &iscsi,
                "/",
                "a target such as san/iqn.2025-01.org.example:vms",
            )?;
            PoolKind::Iscsi(Iscsi {
                portal,
                portals: self.portals,
                target,
                user: self.user,
                secret,
                mutual_user: self.mutual_user,
                mutual_secret: self.mutual_secret_file.map(read_secret).transpose()?,
                state_pool: self.state_pool,
            })
        } else {
            nfs(&self.nfs.unwrap_or_default())?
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
