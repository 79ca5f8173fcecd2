//! Compares a live update of three installed hosts with one that reboots them.

use std::io::Cursor;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use api::FaultCode;
use api::client::Client;
use api::cluster_update::{ClusterUpdatePhase, ClusterUpdateStart};
use image::keys::Keys;
use image::paths::Paths;
use testbed::accel::KERNEL_ARGUMENTS;
use testbed::artifacts::{dist, repository};
use testbed::expect::{eventually, secs};
use testbed::lab::{BOOT, RAFT_ARGUMENTS, lab_test_within};
use testbed::release::{Release, live_variant, variant, without_engines};

use super::fixture::{Fixture, Storage, form};

#[test]
#[ignore = "boots three installed hosts twice"]
fn the_cluster_updates_itself_live_and_with_reboots() -> Result<()> {
    lab_test_within("cluster_update", secs(5400), async |lab| {
        let arguments = format!("{RAFT_ARGUMENTS} {KERNEL_ARGUMENTS}");
        let first = Release::repack(lab.folder(), &dist("limiquantix.efi")?, "97", &arguments)?;
        let keys = Keys::for_build(&Paths::new(&repository()))?;
        // Version 98 lacks the kernel arguments and the engines, and is never booted.
        let updates = [
            ("98", true, without_engines(&live_variant("98", false)?)?),
            ("99", false, variant("99", &arguments, &keys)?),
        ];
        lab.nfs_server()?;
        let machines = lab.machines_with_firmware(3, &first.disk()?)?;
        let hosts = form(lab, machines).await?;
        // On shared storage, the guest is protected and runs under a lease.
        let mut fixture = Fixture::start(lab, &hosts, Storage::Nfs).await?;
        fixture.wait_until_eligible(0).await?;
        let api = fixture.api.clone();
        for (version, live, file) in updates {
            let generation = api.vm_get(fixture.vm).await?.generation;
            let began = Instant::now();
            let sha256 = distribute(&api, file, live).await?;
            let (distribution, began) = (began.elapsed(), Instant::now());
            let (result, gap) = fixture.workload.longest_gap(update(&api, sha256)).await;
            ensure!(result? == live, "only a live update suspends failover");
            // The last host's suspension would take 165 s to expire.
            eventually("failover resumes", secs(45), async || {
                Ok((!is_suspended(&api).await?).then_some(()))
            })
            .await?;
            println!(
                "live={live}: distribution {distribution:.0?}, update {:.0?}, \
                 longest gap between the guest's writes {gap:.0?}",
                began.elapsed()
            );
            for host in api.host_list().await?.items {
                ensure!(
                    host.version == version && host.maintenance.is_none(),
                    "{host:?}"
                );
            }
            fixture.workload.verify().await?;
            let vm = api.vm_get(fixture.vm).await?;
            let has_stayed = vm.generation == generation;
            ensure!(has_stayed == live && vm.failover.is_none(), "{vm:?}");
        }
        Ok(())
    })
}

/// Returns the image's SHA-256 once every host has accepted it.
pub async fn distribute(api: &Client, file: Vec<u8>, live: bool) -> Result<String> {
    eventually("the cluster can update itself", BOOT, async || {
        Ok(api.cluster_update_get().await?.available.then_some(()))
    })
    .await?;
    let len = file.len() as u64;
    let stored = api
        .cluster_update_upload(Cursor::new(file), len, None)
        .await?;
    let hosts = eventually(
        "every host has verified the image",
        secs(1200),
        async || {
            let hosts = api.cluster_update_plan().await?.hosts;
            Ok((hosts.len() == 3 && hosts.iter().all(|it| !it.verifying)).then_some(hosts))
        },
    )
    .await?;
    for host in hosts {
        ensure!(
            host.image_error.is_none() && host.reboot_reason.is_none() == live,
            "{host:?}"
        );
    }
    Ok(stored.image.context("no image")?.sha256)
}

async fn is_suspended(api: &Client) -> Result<bool> {
    let hosts = api.host_list().await?.items;
    let mut conditions = hosts.into_iter().filter_map(|host| host.condition);
    Ok(conditions.any(|it| it.code == FaultCode::FailoverSuspended))
}

/// Returns whether a host's failover was suspended meanwhile.
pub async fn update(api: &Client, sha256: String) -> Result<bool> {
    let request = ClusterUpdateStart {
        sha256,
        ..ClusterUpdateStart::default()
    };
    let task = api
        .cluster_update_start(&request)
        .await?
        .task
        .context("no task")?;
    let was_suspended = std::cell::Cell::new(false);
    let ended = eventually("the update ends", secs(3000), async || {
        api.task_get(task, Some(secs(3))).await?;
        was_suspended.set(was_suspended.get() || is_suspended(api).await?);
        let status = api.cluster_update_get().await?;
        println!(
            "{:?}",
            Vec::from_iter(status.hosts.iter().map(|it| (it.phase, &it.note)))
        );
        let has_ended = status.task == Some(task) && status.phase != ClusterUpdatePhase::Running;
        Ok(has_ended.then_some(status))
    })
    .await?;
    ensure!(ended.phase == ClusterUpdatePhase::Succeeded, "{ended:?}");
    // A note reports VMs that were not live-upgraded.
    ensure!(ended.hosts.iter().all(|it| it.note.is_none()), "{ended:?}");
    Ok(was_suspended.get())
}
