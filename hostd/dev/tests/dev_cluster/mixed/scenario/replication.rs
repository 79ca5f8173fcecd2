//! One VM stays replicated, so each recovery point follows whatever has happened since the last.

use anyhow::{Context as _, Result, ensure};
use api::client::Client;
use api::sites::{Replica, ReplicaSelection};
use hostd_testing::retry_within;
use serde_json::{from_value, json};

use super::{Content, FIRST_SLOTS, HOSTS, PEER, Scenario, Site};

async fn replica(api: &Client) -> Result<Replica> {
    api.replica_list().await?.items.pop().context("no replica")
}

impl<S: Site> Scenario<'_, S> {
    pub(super) async fn request_point(&self, name: &str) -> Result<()> {
        let rules = from_value(json!({"rules": [{"vms": [name], "rpo_minutes": 240}]}))?;
        self.api.site_update(PEER, &rules).await?;
        self.api
            .site_sync(PEER, &ReplicaSelection::default())
            .await?;
        Ok(())
    }

    /// A requested point must arrive despite any fault, with all that the guest has synced.
    pub(super) async fn check_point(&mut self, name: &str) -> Result<()> {
        let peer = self.site.api(HOSTS)?;
        retry_within("the standby has the point", S::PATIENCE, async || {
            let (source, standby) = (replica(&self.api).await?, replica(&peer).await?);
            ensure!(!source.syncing && source.point_at.is_some(), "{source:?}");
            ensure!(
                standby.standby_ready && standby.point_at == source.point_at,
                "{standby:?}"
            );
            Ok(())
        })
        .await?;
        let request = from_value(json!({"keep": true, "boot_timeout_seconds": 0}))?;
        let start = async || Ok(peer.recovery_plan_test(PEER, &request).await?.task);
        let task = retry_within("the recovery test is accepted", S::PATIENCE, start).await?;
        peer.task_wait(task, S::PATIENCE).await?;
        let run = peer.recovery_plan_get(PEER).await?.test;
        let copy = run.and_then(|run| run.vms.first()?.test_vm);
        let copy = peer.vm_get(copy.context("no test VM")?).await?;
        let volume = self.volume_of(&self.api.vm_get(name).await?).await?;
        let count = FIRST_SLOTS + volume.size.0 - S::DISK_MIB;
        let stamps = retry_within("the test VM reads", S::PATIENCE, async || {
            self.site.read(&copy, HOSTS, count).await
        })
        .await?;
        let found: Content = (0..).zip(stamps).filter(|(_, stamp)| *stamp != 0).collect();
        let expected = &self.disks[name];
        ensure!(
            found == *expected,
            "the replica holds {found:?}, not {expected:?}"
        );
        peer.recovery_plan_cleanup(PEER).await?;
        Ok(())
    }

    pub(super) async fn stop_replication(&self) -> Result<()> {
        let no_rules = from_value(json!({"rules": []}))?;
        self.api.site_update(PEER, &no_rules).await?;
        Ok(())
    }
}
