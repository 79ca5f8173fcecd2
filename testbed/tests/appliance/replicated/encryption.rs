//! Runs the other steps on encrypted disks. These hosts have no TPM, so the test writes the files
//! that the installer would have put on their state partitions.

use anyhow::{Result, ensure};
use api::boot::HostDisksUnlock;
use api::users::Secret;
use testbed::expect::{eventually, secs};
use testbed::media;

use super::fixture::Fixture;
use crate::host_encryption::{WRITE, python};

const KEY: &str = "11111-22222-33333-44444-55555-66666-77777-88888";

pub fn enable(fixture: &mut Fixture<'_>) -> Result<()> {
    for host in fixture.lab.appliances() {
        python(host, WRITE, ["/proc/1/root/state/recovery-key", KEY])?;
        python(host, WRITE, ["/proc/1/root/state/encrypt-disks", "\n"])?;
    }
    fixture.is_encrypted = true;
    Ok(())
}

/// Checks that the disks reveal nothing of Ceph, and unlocks them on their new hosts.
pub async fn unlock(fixture: &Fixture<'_>) -> Result<()> {
    for disk in &fixture.disks {
        for text in ["bluestore block device", "rbd_data"] {
            ensure!(!media::contains(disk, text)?, "{disk:?} has `{text}`");
        }
    }
    let request = HostDisksUnlock {
        recovery_key: Secret(KEY.to_owned()),
    };
    let api = &fixture.host.api;
    for host in &fixture.hosts {
        // The new cluster may not have raised its level yet.
        eventually("the disk is unlocked", secs(180), async || {
            Ok(Some(api.host_disks_unlock(host.id, &request).await?))
        })
        .await?;
    }
    Ok(())
}
