//! A protected VM keeps running while a network change cuts its host off from the cluster.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use api::host_network::{HostNetworkSet, Uplink};
use api::hosts::HostPhase;
use api::vms::VmPhase;
use testbed::cluster::{form, upload_guest};
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, demonstration, start_in_time};
use testbed::lab::{BOOT, INITRD, KERNEL, lab_test_within};

/// Longer than the lab's lease of 50 s plus the leader's margin, after which failover begins.
const TRIAL_SECONDS: u32 = 80;

/// Records the guest's uptime every second.
const RECORD: &str =
    "(while read up idle </proc/uptime; do echo $up >>/tmp/ticks; /bin/busybox sleep 1; done) &";
/// Prints the longest gap between two records, and the time that they span.
const SUMMARIZE: &str = r#"/bin/busybox awk 'NR==1{f=$1} NR>1&&$1-p>m{m=$1-p} {p=$1} END{printf "gap-%d-%d-\n",m,p-f}' /tmp/ticks"#;

#[test]
#[ignore = "on request: `make testbed ONLY=failover`"]
fn failover_is_suspended_until_a_mistaken_network_change_has_reverted() -> Result<()> {
    lab_test_within("failover_network_change", secs(1500), async |lab| {
        let machines = lab.machines(3)?;
        let hosts = form(lab, machines).await?;
        let host = hosts.last().context("no host")?;
        let first = lab.appliances().first().context("no appliance")?;
        let api = first.api.clone();
        upload_guest(first, &host.name).await?;
        // Without a disk, the VM is protected and needs no NFS server.
        let mut web = demonstration("web")?;
        web.host = Some(host.name.as_str().parse()?);
        let vm = api.vm_create(&web).await?.id;
        start_in_time(&api, vm).await?;
        let mut console = GuestConsole::open(&api, vm).await?;
        console.ready(secs(300)).await?;
        eventually("the VM can fail over", BOOT, async || {
            ensure!(api.metrics_get().await?.contains("lqx_vms_leased 1"));
            for image in [KERNEL, INITRD] {
                let image = api.image_get(image).await?;
                ensure!(!image.copies.is_empty(), "{image:?}");
            }
            Ok(Some(()))
        })
        .await?;
        console.line(RECORD).await?;
        console.run("/bin/busybox sleep 1", secs(60)).await?;
        let began = Instant::now();
        drop(console);
        let before = api.vm_get(vm).await?;

        // A bond, with the management interface on a VLAN that nothing else is on.
        let network = api.host_network_get(host.id).await?;
        let mut settings = network.settings;
        settings.uplinks = vec![Uplink {
            name: "lan".to_owned(),
            nics: vec![network.nics.first().context("no NIC")?.name.clone()],
            bond: Some(Default::default()),
            mtu: None,
        }];
        (settings.nic, settings.vlan) = (Some("lan".to_owned()), Some(99));
        let request = HostNetworkSet {
            settings,
            confirm_within_seconds: Some(TRIAL_SECONDS),
        };
        api.host_network_set(host.id, &request).await?;

        for phase in [HostPhase::Silent, HostPhase::Up] {
            let found = eventually("the host changes its phase", secs(300), async || {
                let found = api.host_get(host.id).await?;
                Ok((found.phase == phase).then_some(found))
            });
            let condition = found.await?.condition.context("no condition")?;
            ensure!(condition.cause.contains("suspended"), "{condition:?}");
        }
        let after = api.vm_get(vm).await?;
        let unchanged = (after.host, after.generation) == (before.host, before.generation);
        ensure!(unchanged && after.phase == VmPhase::Running, "{after:?}");

        let mut console = eventually("the console opens", secs(120), async || {
            GuestConsole::open(&api, vm).await.map(Some)
        })
        .await?;
        let elapsed = began.elapsed().as_secs();
        console.line(SUMMARIZE).await?;
        let found = console.wait_for(r"gap-(\d+)-(\d+)-", secs(120)).await?;
        let (gap, span): (u64, u64) = (found[0].parse()?, found[1].parse()?);
        // A pause shows as a gap, or as lost time if the guest's clock stopped too.
        ensure!(
            gap < 20 && span + 20 > elapsed,
            "the guest paused: {span} of {elapsed} s recorded, with a gap of {gap} s"
        );
        Ok(())
    })
}
