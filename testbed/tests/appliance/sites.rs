//! Site replication between two clusters of one host each: a link failure, a recovery test, the
//! loss of the first site, and the failback.

mod guest;
pub mod site;

use std::fs::File;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api::backups::VmRestore;
use api::client::ClientError;
use api::recovery_plans::RecoveryStart;
use api::sites::{ProtectionRule, ReplicaRole, ReplicaSelection, SiteCreate, SiteUpdate};
use api::vms::VmPhase;
use serde_json::{from_value, json};
use testbed::expect::{eventually, secs};
use testbed::guest::{phase, powered_off, start_in_time};
use testbed::lab::{Appliance, BOOT, HostBuilder, Lab, lab_test_within};
use testbed::release::Older;

use self::guest::{CHANGE_BYTES, Guest, INCREMENT_BYTES_MAX, Moment};
use self::site::Site;
use crate::steps::{Progress, save_logs};

const VM: &str = "web";
/// Each site's name for the other, and so the name of its recovery plan.
const PEER: &str = "peer";
/// The first site's machine.
const A: usize = 0;
/// The limit for one condition. It allows for a failed job, which is repeated after a minute.
const WAIT: Duration = secs(240);

#[test]
#[ignore = "on request: `make prove GROUP=sites`"]
fn a_vm_survives_the_loss_of_its_site_and_returns() -> Result<()> {
    run_sites("sites", None)
}

/// The failback sends in the other direction.
#[test]
#[ignore = "on request: `make test-full`"]
fn a_released_site_receives_a_vm_and_returns_it() -> Result<()> {
    run_sites("sites-released-b", Some(A + 1))
}

#[test]
#[ignore = "on request: `make test-full`"]
fn a_released_site_sends_a_vm_and_takes_it_back() -> Result<()> {
    run_sites("sites-released-a", Some(A))
}

/// `released` is the machine that runs the last release.
fn run_sites(name: &str, released: Option<usize>) -> Result<()> {
    lab_test_within(name, secs(2400), async |lab| {
        let progress = Progress::new(lab)?;
        let sites = progress.step("boot", Sites::boot(lab, released)).await?;
        // This limit expires before the lab's, so that a hang is reported too.
        let steps = tokio::time::timeout(secs(1200), sites.run(lab, &progress)).await;
        let outcome = steps.unwrap_or_else(|elapsed| Err(elapsed.into()));
        if outcome.is_err() {
            sites.a.report(&progress).await;
            sites.b.report(&progress).await;
            save_logs(lab).await;
        }
        outcome
    })
}

struct Sites {
    a: Site,
    b: Site,
}

impl Sites {
    async fn boot(lab: &mut Lab, released: Option<usize>) -> Result<Self> {
        let mut hosts = Vec::new();
        for disk in ["lvm-a", "lvm-b"].map(|name| lab.file(name)) {
            File::create(&disk)?.set_len(512 << 20)?;
            let host = HostBuilder::storage().cpus(1).disks(&[disk]);
            hosts.push(match released == Some(hosts.len()) {
                true => host.initramfs(&Older::find()?.dist.join("initrd.lz4")),
                false => host,
            });
        }
        for machine in lab.start_hosts(&hosts)? {
            lab.keep(Appliance::enrol(machine, BOOT).await?)?;
        }
        lab.pause_consoles()?;
        Ok(Self {
            a: Site::prepare(lab, A, "A").await?,
            b: Site::prepare(lab, A + 1, "B").await?,
        })
    }

    async fn run(&self, lab: &mut Lab, log: &Progress) -> Result<()> {
        log.step("pair", self.pair()).await?;
        let guest = &mut log.step("guest", Guest::create(&self.a.api)).await?;
        log.step("first point", self.protect()).await?;
        log.step("increment", self.sync(guest, "second")).await?;
        let resumed = log.step("link cut", self.cut_link(lab, guest)).await?;
        let newest = log.step("test", self.test(guest, &resumed)).await?;
        let unsent = log.step("power cut", self.cut_power(lab, guest)).await?;
        let guest = &mut log.step("failover", self.fail_over(&newest)).await?;
        log.step("return", self.power_on(lab)).await?;
        log.step("failback", self.fail_back(guest)).await?;
        log.step("saved writes", self.restore_saved(&unsent)).await
    }

    async fn pair(&self) -> Result<()> {
        let mut request: SiteCreate = from_value(json!({"name": PEER}))?;
        let invited = self.b.api.site_create(&request).await?;
        request.code = Some(invited.code.context("no pairing code")?);
        self.a.api.site_create(&request).await?;
        self.a.wait_for_link(true).await?;
        self.b.wait_for_link(true).await
    }

    async fn protect(&self) -> Result<()> {
        let rule = ProtectionRule {
            vms: vec![VM.parse()?],
            // No scheduled point may come between those that the test requests.
            rpo_minutes: Some(240),
            ..ProtectionRule::default()
        };
        let update = SiteUpdate {
            rules: Some(vec![rule]),
            ..SiteUpdate::default()
        };
        self.a.api.site_update(PEER, &update).await?;
        let sent = self.confirmed().await?;
        ensure!(sent > INCREMENT_BYTES_MAX, "only {sent} bytes were sent");
        self.b.wait_for_standby().await?;
        let mut in_pool = Vec::new();
        for disk in self.b.api.vm_get(VM).await?.disks {
            in_pool.push(self.b.api.volume_get(disk.volume).await?.pool.is_some());
        }
        ensure!(in_pool == [false, true], "disks on LVM: {in_pool:?}");
        Ok(())
    }

    /// Sends a point while the guest writes.
    async fn sync(&self, guest: &mut Guest, text: &'static str) -> Result<Moment> {
        let moment = guest.change(text).await?;
        let all = ReplicaSelection::default();
        self.a.api.site_sync(PEER, &all).await?;
        self.finish_send(guest, moment).await
    }

    /// Starts to send a point, and cuts the link when half of the change has passed.
    async fn interrupt(&self, lab: &Lab, guest: &mut Guest, text: &'static str) -> Result<Moment> {
        let (network, all) = (lab.network()?, ReplicaSelection::default());
        let moment = guest.change(text).await?;
        network.cut_off_after(A, CHANGE_BYTES as usize / 2);
        self.a.api.site_sync(PEER, &all).await?;
        let is_cut = async || Ok(network.is_cut_off(A).then_some(()));
        eventually("A sends data", WAIT, is_cut).await?;
        let replica = self.a.replica().await?;
        ensure!(replica.task.is_some(), "A is not sending: {replica:?}");
        Ok(moment)
    }

    async fn finish_send(&self, guest: &mut Guest, moment: Moment) -> Result<Moment> {
        let sent = self.confirmed().await?;
        ensure!(sent <= INCREMENT_BYTES_MAX, "{sent} bytes were sent");
        let moment = guest.end_moment(moment).await?;
        self.b.wait_for_standby().await?;
        Ok(moment)
    }

    /// Waits until B has accepted the requested point. Returns the bytes sent.
    async fn confirmed(&self) -> Result<u64> {
        let what = "the point is confirmed";
        let replica = (self.a).wait_for(what, |it| !it.syncing && it.point_at.is_some());
        let sent = replica.await?.sent_bytes.context("no size")?;
        println!("A sent {sent} bytes");
        Ok(sent)
    }

    async fn cut_link(&self, lab: &Lab, guest: &mut Guest) -> Result<Moment> {
        let before = self.b.replica().await?.point_at;
        let moment = self.interrupt(lab, guest, "resumed").await?;
        self.a.wait_for_link(false).await?;
        self.b.wait_for_link(false).await?;
        guest.advances().await?;
        let standby = self.b.replica().await?;
        let is_unchanged = standby.point_at == before && standby.standby_ready;
        ensure!(is_unchanged, "{standby:?}");
        lab.network()?.mend();
        self.finish_send(guest, moment).await
    }

    /// Tests the newest point. Returns the one that is sent during the test.
    async fn test(&self, guest: &mut Guest, newest: &Moment) -> Result<Moment> {
        let api = &self.b.api;
        let before = self.b.object_counts().await?;
        let request = RecoveryStart {
            keep: true,
            ..without_agent()
        };
        let task = api.recovery_plan_test(PEER, &request).await?.task;
        let copy = self.b.finish_run(task).await?.test_vm;
        let copy = api.vm_get(copy.context("no test VM")?).await?;
        let network = copy.nics.first().context("no NIC")?.network;
        ensure!(network != self.b.network, "the test VM is not isolated");
        let mut copy = Guest::recovered(api, copy.name.as_str(), newest).await?;
        // The failover would find this write if it reached the standby.
        copy.overwrite_base().await?;

        let moment = self.sync(guest, "newest").await?;
        copy.expect_change(newest).await?;
        api.recovery_plan_cleanup(PEER).await?;
        eventually("the test's objects are gone", WAIT, async || {
            let counts = self.b.object_counts().await?;
            ensure!(counts == before, "{counts:?} instead of {before:?}");
            Ok(Some(()))
        })
        .await?;
        Ok(moment)
    }

    /// Returns what A's disks hold. The link stays cut.
    async fn cut_power(&self, lab: &mut Lab, guest: &mut Guest) -> Result<Moment> {
        save_logs(lab).await;
        let mut moment = self.interrupt(lab, guest, "unsent").await?;
        moment.records.start = guest.advances().await?.synced;
        lab.appliances()[A].machine.cut_power()?;
        Ok(moment)
    }

    async fn fail_over(&self, newest: &Moment) -> Result<Guest> {
        let api = &self.b.api;
        let run = api.recovery_plan_failover(PEER, &without_agent()).await?;
        self.b.finish_run(run.task).await?;
        self.b.check_network().await?;
        Guest::recovered(api, VM, newest).await
    }

    /// A boots while it cannot reach B, and then learns of the failover.
    async fn power_on(&self, lab: &mut Lab) -> Result<()> {
        let api = &self.a.api;
        lab.appliances()[A].switch_on()?;
        lab.appliances()[A].ready(BOOT).await?;
        lab.pause_consoles()?;
        self.a
            .wait_for("starts are held", |it| it.start_held)
            .await?;
        stays_down(lab, async {
            self.a.wait_for_link(false).await?;
            self.a.wait_for_alert("replication_start_held").await
        })
        .await?;

        lab.network()?.mend();
        stays_down(lab, async {
            let what = "the failover is known";
            (self
                .a
                .wait_for(what, |it| it.role == ReplicaRole::FailedOver))
            .await?;
            phase(api, api.vm_get(VM).await?.id, VmPhase::Stopped, WAIT).await?;
            let start = api.vm_start(VM).await.map(drop);
            let is_refused = matches!(start, Err(ClientError::Refused { .. }));
            ensure!(is_refused, "starting the outdated copy: {start:?}");
            self.b.wait_for_link(true).await
        })
        .await
    }

    async fn fail_back(&self, guest: &mut Guest) -> Result<()> {
        let (a, b) = (&self.a.api, &self.b.api);
        let moment = guest.change("at B").await?;
        guest.mark_shutdown().await?;
        b.site_reprotect(PEER, &ReplicaSelection::default()).await?;
        let run = a.recovery_plan_failback(PEER, &without_agent()).await?;
        self.a.finish_run(run.task).await?;
        powered_off(b, b.vm_get(VM).await?.id).await?;
        self.a.check_network().await?;
        let mut returned = Guest::recovered(a, VM, &moment).await?;
        returned.expect_shutdown_mark().await?;

        let points = a.recovery_point_list(a.vm_get(VM).await?.id).await?.items;
        let sent: Vec<u64> = points.iter().map(|it| it.sent_bytes).collect();
        println!("B sent {sent:?} bytes");
        let largest = sent.iter().max().context("A has no points")?;
        ensure!(*largest <= INCREMENT_BYTES_MAX, "B sent unchanged data");
        let what = "the failback is known";
        (self
            .b
            .wait_for(what, |it| it.role == ReplicaRole::FailedOver))
        .await?;
        Ok(())
    }

    /// The failback has kept the writes that the power cut left at A.
    async fn restore_saved(&self, unsent: &Moment) -> Result<()> {
        let api = &self.a.api;
        let backup = self.a.replica().await?.saved_backup.context("no backup")?;
        let request = VmRestore {
            name: Some("saved".parse()?),
            local: true,
            ..VmRestore::default()
        };
        let restore = api.vm_backup_restore(backup, &request).await?;
        api.task_wait(restore.task, WAIT).await?;
        start_in_time(api, restore.vm.id).await?;
        Guest::recovered(api, "saved", unsent).await.map(drop)
    }
}

/// The verifier has no guest agent to wait for.
fn without_agent() -> RecoveryStart {
    RecoveryStart {
        boot_timeout_seconds: Some(0),
        ..RecoveryStart::default()
    }
}

/// Fails if A has a VM process before, during or after `work`.
async fn stays_down(lab: &mut Lab, work: impl Future<Output = Result<()>>) -> Result<()> {
    // A released host has no agent to list its processes.
    if !lab.appliances()[A].machine.has_agent() {
        return work.await;
    }
    let mut check = || -> Result<()> {
        let processes = lab.appliances()[A].agent()?.processes_with("hostd vmm")?;
        ensure!(processes.is_empty(), "A has started the outdated copy");
        Ok(())
    };
    let mut work = Box::pin(work);
    loop {
        check()?;
        if let Ok(outcome) = tokio::time::timeout(secs(1), &mut work).await {
            return check().and(outcome);
        }
    }
}
