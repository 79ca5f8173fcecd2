//! The diagnosis of a real guest under a CPU limit, a noisy neighbour, a disk limit and a slow NFS
//! server, and without any of them.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::contention::{Bottleneck, Diagnosis};
use serde_json::{Value, from_value, json};
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, demonstration, start};
use testbed::lab::lab_test;
use testbed::{cluster, nfs};
use tokio::time::sleep;

/// Waits until `web` gets the `expected` verdict for a period that begins after this call.
async fn verdict(api: &Client, expected: Bottleneck) -> Result<Diagnosis> {
    let begun = api.vm_diagnosis("web", 20, None).await?.until;
    eventually(
        &format!("the verdict is {expected:?}"),
        secs(150),
        async || {
            // Frequent requests would load the emulated host's only CPU.
            sleep(secs(5)).await;
            let found = api.vm_diagnosis("web", 20, None).await?;
            ensure!(
                found.since >= begun && found.bottleneck == expected,
                "{found:?}"
            );
            println!("{} {:?}", found.verdict, found.figures);
            Ok(Some(found))
        },
    )
    .await
}

/// Makes the guest repeat `command` instead of its previous work.
async fn repeat(guest: &mut GuestConsole, command: &str) -> Result<()> {
    let script =
        format!("kill $work 2>/dev/null; while :; do {command}; done 2>/dev/null & work=$!");
    guest.run(&script, secs(120)).await.map(drop)
}

#[test]
fn each_bottleneck_of_a_guest_is_named_and_a_healthy_guest_has_none() -> Result<()> {
    lab_test("diagnosis", async |lab| {
        lab.nfs_server()?;
        let machines = lab.machines(1)?;
        let hosts = cluster::form(lab, machines).await?;
        lab.pause_consoles()?;
        cluster::upload_guest(lab.appliance()?, &hosts[0].name).await?;
        let api = &lab.appliance()?.api.clone();
        nfs::make_pool(api, "nas").await?;
        let mut web = demonstration("web")?;
        for volume in [
            json!({"name": "near", "size": 16, "local": true}),
            json!({"name": "far", "size": 16, "pool": "nas"}),
        ] {
            web.disks
                .push(from_value(json!({"volume": volume["name"]}))?);
            let created = api.volume_create(&from_value(volume)?).await?;
            api.task_wait(created.task, secs(90)).await?;
        }
        let mut consoles = Vec::new();
        for request in [web, demonstration("noisy")?] {
            let mut console = GuestConsole::open(api, start(api, &request).await?.id).await?;
            console.ready(secs(240)).await?;
            consoles.push(console);
        }
        let [web, noisy] = &mut consoles[..] else {
            unreachable!("there are two guests");
        };
        let write = |disk: &str, count: u32| {
            format!(
                "dd if=/dev/zero of=/dev/{disk} bs=4k seek=256 count={count} oflag=direct conv=fsync"
            )
        };

        repeat(web, ":").await?;
        repeat(noisy, ":").await?;
        let found = verdict(api, Bottleneck::CpuContention).await?;
        let busiest = found.neighbours.first().context("no neighbour")?;
        ensure!(busiest.name == "noisy", "{found:?}");
        repeat(noisy, "sleep 3600").await?;

        let pool = json!({"name": "capped", "cpu": {"limit_millicores": 200}});
        api.resource_pool_create(&from_value(pool)?).await?;
        api.vm_resource_pool_set("web", &from_value(json!({"resource_pool": "capped"}))?)
            .await?;
        verdict(api, Bottleneck::CpuLimit).await?;
        api.vm_resource_pool_set("web", &from_value(json!({}))?)
            .await?;

        // The control uses both disks, so that the verdict rests on measured requests.
        let light_work = format!("{}; {}; sleep 5", write("vda", 4), write("vdb", 4));
        repeat(web, &light_work).await?;
        let figures = verdict(api, Bottleneck::None).await?.figures;
        let is_measured = figures.is_some_and(|it| it.disk_iops > 0.0 && it.disk_latency_ms > 0.0);
        ensure!(is_measured, "{figures:?}");

        let limit = async |limits: Value| -> Result<()> {
            let changed = api
                .vm_disk_update("web", "near", &from_value(json!({"limits": limits}))?)
                .await?;
            api.task_wait(changed.task, secs(90)).await?;
            Ok(())
        };
        limit(json!({"operations_per_second": 3, "operations_burst": 1})).await?;
        repeat(web, &write("vda", 30)).await?;
        let found = verdict(api, Bottleneck::DiskLimit).await?;
        ensure!(found.verdict.contains("`near`"), "{found:?}");
        limit(json!({})).await?;

        // The server works only a twentieth of the time.
        repeat(web, &write("vdb", 30)).await?;
        let server = &*lab.nfs_server()?;
        let slowed = async {
            loop {
                server.freeze(true)?;
                sleep(Duration::from_millis(950)).await;
                server.freeze(false)?;
                sleep(Duration::from_millis(50)).await;
            }
        };
        let found: Result<Diagnosis> = tokio::select! {
            found = verdict(api, Bottleneck::Storage) => found,
            failed = slowed => failed,
        };
        server.freeze(false)?;
        let found = found?;
        ensure!(
            found.verdict.starts_with("Pool `nas` was slow"),
            "{found:?}"
        );
        let latencies = api.pool_history("nas", 3600).await?.io.latency_ms;
        ensure!(
            latencies.iter().flatten().any(|ms| *ms >= 20.0),
            "{latencies:?}"
        );
        Ok(())
    })
}
