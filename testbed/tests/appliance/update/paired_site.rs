//! A site that stays on the release while its peer is updated. Each protects VMs of the other.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::recovery_plans::RecoveryStart;
use api::units::Millis;
use serde_json::{from_value, json};
use testbed::expect::{eventually, secs};
use testbed::lab::{Appliance, BOOT, HostBuilder, Lab};
use testbed::lqx::Lqx;
use testbed::machine::Machine;
use testbed::release::Older;
use testbed::{nfs, verifier};

use super::released::{BEFORE_UPDATE, IN_SNAPSHOT, SLOT, expect, guest, in_time};

/// Each site's name for the other, and so the name of its recovery plan.
const PEER: &str = "peer";
/// The cluster's VMs that this site receives.
const SENT: [&str; 2] = ["nfs", "encrypted"];
/// This site's VM, which the cluster receives.
const RECEIVED: &str = "remote";
/// The stamp that this VM writes after the update.
const AFTER_UPDATE: u64 = 4;

pub struct PairedSite {
    api: Client,
    lqx: Lqx,
    /// When the last point from before the update was taken.
    before_update: Millis,
}

impl PairedSite {
    pub fn host(older: &Older) -> HostBuilder {
        let initramfs = older.dist.join("initrd.lz4");
        HostBuilder::default().cpus(1).initramfs(&initramfs)
    }

    /// Pairs the booting `machine` with the cluster, and sends one point of each VM.
    pub async fn pair(
        lab: &mut Lab,
        machine: Machine,
        cluster: &Lqx,
        program: PathBuf,
    ) -> Result<Self> {
        let cluster_api = lab.appliances()[0].api.clone();
        let number = lab.appliances().len();
        let api = lab
            .keep(Appliance::enrol(machine, BOOT).await?)?
            .api
            .clone();
        let lqx = Lqx::find(lab)?.with_program(program);
        let mut lqx = lqx.with_config(lab.file("site.toml"));
        lqx.set_limit(secs(1000));
        lqx.login(lab, number)?;

        // The same names as in the cluster, so that no plan needs a mapping.
        fs::create_dir(lab.nfs_server()?.export().join("site"))?;
        let (keys, kernel) = (lab.file("site.keys"), verifier::kernel()?);
        for line in [
            format!("encryption init {}", keys.display()),
            format!(
                "pool create nfs --nfs {}:{}/site",
                nfs::ADDRESS,
                nfs::EXPORT
            ),
            format!(
                "image upload {} --kind kernel --name kernel",
                kernel.display()
            ),
            format!("volume create {RECEIVED} --size 64M"),
            format!("vm create {RECEIVED} --disk {RECEIVED} --memory 64M --kernel kernel"),
            format!("vm start {RECEIVED}"),
        ] {
            in_time(&lqx, &line).await?;
        }
        write(&api, BEFORE_UPDATE).await?;

        let invited = api.site_create(&from_value(json!({"name": PEER}))?).await?;
        let code = invited.code.context("no pairing code")?;
        cluster.told(&format!("site pair {PEER} --code -"), &code.0)?;
        // No scheduled point may come between those that the test requests.
        let protect = format!("site protect {PEER} --rpo 4h --vm");
        cluster.ends(0, &format!("{protect} {}", SENT.join(" --vm ")))?;
        lqx.ends(0, &format!("{protect} {RECEIVED}"))?;
        let mut before_update = Millis(0);
        for (api, vm) in [(&api, SENT[0]), (&api, SENT[1]), (&cluster_api, RECEIVED)] {
            before_update = before_update.max(newest_point(api, vm, Millis(0)).await?);
        }
        Ok(Self {
            api,
            lqx,
            before_update,
        })
    }

    /// The release accepts the points of the updated cluster, whose VMs were reverted to their
    /// snapshots. It still fails over to the points from before.
    pub async fn check_sent_points(&self, cluster: &Lqx) -> Result<()> {
        cluster.ends(0, &format!("site sync {PEER}"))?;
        self.recover(&self.api, &SENT, IN_SNAPSHOT).await
    }

    /// The updated cluster accepts the release's points, and fails over to one that it stored
    /// before the update.
    pub async fn check_received_points(&self, cluster: &Client) -> Result<()> {
        write(&self.api, AFTER_UPDATE).await?;
        self.lqx.ends(0, &format!("site sync {PEER} {RECEIVED}"))?;
        self.recover(cluster, &[RECEIVED], AFTER_UPDATE).await
    }

    /// Tests the newest points, which hold the stamp `newest`, and fails over to the earlier ones.
    async fn recover(&self, api: &Client, vms: &[&str], newest: u64) -> Result<()> {
        for vm in vms {
            newest_point(api, vm, self.before_update).await?;
        }
        // The verifier has no guest agent to wait for.
        let mut request = RecoveryStart {
            boot_timeout_seconds: Some(0),
            keep: true,
            ..RecoveryStart::default()
        };
        let task = api.recovery_plan_test(PEER, &request).await?.task;
        api.task_wait(task, BOOT).await?;
        let report = api.recovery_plan_get(PEER).await?.test;
        let tested = report.context("no test report")?.vms;
        ensure!(tested.len() == vms.len(), "{tested:?}");
        for vm in tested {
            let copy = api.vm_get(vm.test_vm.context("no test VM")?).await?;
            expect(api, copy.name.as_str(), newest).await?;
        }
        api.recovery_plan_cleanup(PEER).await?;

        (request.keep, request.at) = (false, Some(self.before_update));
        let begin = async || Ok(Some(api.recovery_plan_failover(PEER, &request).await?.task));
        let task = eventually("the failover starts", BOOT, begin).await?;
        api.task_wait(task, BOOT).await?;
        for vm in vms {
            expect(api, vm, BEFORE_UPDATE).await?;
            let volume = api.vm_get(*vm).await?.disks[0].volume;
            let volume = api.volume_get(volume).await?;
            ensure!(volume.encrypted == (*vm == "encrypted"), "{volume:?}");
        }
        Ok(())
    }
}

async fn write(api: &Client, stamp: u64) -> Result<()> {
    let mut guest = guest(api, RECEIVED).await?;
    guest.write(0, SLOT, stamp).await?;
    guest.pause().await.map(drop)
}

/// Waits for a standby with a point that was taken after `after`, and returns when it was taken.
async fn newest_point(api: &Client, vm: &str, after: Millis) -> Result<Millis> {
    eventually(&format!("`{vm}` has a new point"), BOOT, async || {
        let replicas = api.replica_list().await?.items;
        let replica = replicas.iter().find(|it| it.name.as_str() == vm);
        let replica = replica.context("no replica")?;
        let is_ready = replica.standby_ready && replica.point_at > Some(after);
        ensure!(is_ready, "{replica:?}");
        Ok(replica.point_at)
    })
    .await
}
