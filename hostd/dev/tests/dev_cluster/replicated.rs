//! The replicated pool on real Ceph daemons. The appliance tests add disks, cgroups and guests.

mod fixture;

use std::collections::BTreeSet;
use std::fs;
use std::process::Stdio;
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use api::client::ClientError;
use api::hosts::{MaintenanceSet, Voting};
use api::pools::Replication;
use api::pools::replicated::{FailureDomain, PoolDiskPhase, ReplicationHealth};
use api::system::{PowerAction, PowerRequest};
use api::vms::VmPhase;
use api::{ErrorCode, FaultCode};
use hostd_testing::retry;
use serde_json::{from_value, json};

use self::fixture::{LIMIT, Site};

#[track_caller]
fn refusal<T: std::fmt::Debug>(result: Result<T, ClientError>, code: ErrorCode, text: &str) {
    let is_expected = matches!(&result, Err(ClientError::Refused { error, .. })
        if error.code == code && error.message.contains(text));
    assert!(is_expected, "expected {code:?} with `{text}`: {result:?}");
}

fn monitor_hosts(view: &Replication) -> BTreeSet<String> {
    let monitors = view.disks.iter().filter(|disk| disk.monitor);
    monitors.map(|disk| disk.host_name.to_string()).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs Ceph for about four minutes"]
async fn disks_and_hosts_come_and_go_without_losing_data() -> Result<()> {
    let Some(mut site) = Site::start(4).await? else {
        return Ok(());
    };
    let hosts = site.api()?.host_list().await?.items;
    let voters = hosts.iter().filter(|it| it.voting != Some(Voting::Learns));
    let voters: BTreeSet<_> = voters.map(|it| it.name.to_string()).collect();
    // The first host, which votes, gets its disk later.
    site.create(&[1, 2, 3]).await?;
    assert!(site.daemons(0).is_empty() && site.daemons(1).len() == 3);
    let data = site.store("data").await?;

    site.change(&[site.plug(0, "a")?], &[]).await?;
    site.until("monitors on voters", |it| monitor_hosts(it) == voters)
        .await?;
    site.until_healthy("rebalanced").await?;

    let old = site.disk(0, "a").await?;
    site.change(&[site.plug(0, "b")?], &[old]).await?;
    assert_eq!(fs::read_dir(site.disk_dir(0, "a"))?.count(), 0);
    site.until_healthy("replaced a working disk").await?;

    site.set(json!({"rebuild_delay_seconds": 10})).await?;
    site.cut_power(3);
    site.until("degraded", |it| it.failures_tolerated == 0)
        .await?;
    site.until("rebuilt without the host", |it| {
        it.health == ReplicationHealth::Healthy
    })
    .await?;
    site.api()?.host_remove(site.name(3), true).await?;
    site.until_healthy("removed the lost host").await?;
    assert_eq!(site.view().await?.disks.len(), 3);

    let last = from_value(json!({"remove": [site.disk(1, "a").await?]}))?;
    let api = site.api()?;
    let refused = api.pool_disks_change("fast", &last).await;
    refusal(refused, ErrorCode::Invalid, "needs disks in 3 hosts");
    let refused = api.host_remove(site.name(1), false).await;
    refusal(refused, ErrorCode::InUse, "has disks in pool `fast`");

    fs::remove_dir_all(site.disk_dir(1, "a"))?;
    site.until("noticed a failed disk", |it| {
        let has_failed = it.disks.iter().any(|it| it.phase == PoolDiskPhase::Failed);
        has_failed && it.health == ReplicationHealth::Degraded
    })
    .await?;
    let alerts = site.alerts().await?;
    for kind in ["pool_degraded", "pool_disk_failed"] {
        assert!(alerts.iter().any(|it| it == kind), "{alerts:?}");
    }
    let refused = (api.host_maintenance_set(site.name(2), &MaintenanceSet { on: true })).await;
    refusal(refused, ErrorCode::UnsafeToStop, "needs host `dev-3`");
    let failed = site.disk(1, "a").await?;
    site.change(&[site.plug(1, "a")?], &[failed]).await?;
    site.until_healthy("replaced a failed disk").await?;
    // Only the two replacements are left to read from.
    site.cut_power(2);
    site.verify("data", &data).await?;
    site.cluster.hosts[2].restart().await?;

    let keyring = fs::read_to_string(site.host_dir(0).join("run/admin.keyring"))?;
    let keys = keyring.lines().filter_map(|it| it.strip_prefix("key = "));
    let shown = serde_json::to_string(&api.pool_get("fast").await?)? + &site.logs();
    assert_eq!(keys.filter(|key| !shown.contains(key)).count(), 3);

    site.until_healthy("host back").await?;
    api.task_wait(api.pool_delete("fast").await?.task, LIMIT)
        .await?;
    for (host, disk) in [(0, "b"), (1, "a"), (2, "a")] {
        assert!(site.daemons(host).is_empty());
        assert_eq!(fs::read_dir(site.disk_dir(host, disk))?.count(), 0);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs Ceph for about three minutes"]
async fn the_pool_fills_up_guards_its_hosts_and_follows_their_addresses() -> Result<()> {
    let Some(mut site) = Site::start(3).await? else {
        return Ok(());
    };
    site.create(&[0, 1, 2]).await?;
    let (api, data) = (site.api()?, site.store("data").await?);

    site.rbd(&["create", "-s", "1G", "ballast"]).await?;
    site.set(json!({"reserve_percent": 94})).await?;
    let mut fill = site.rbd_command()?;
    fill.args(["bench", "--io-type", "write", "--io-size", "4M"]);
    fill.args(["--io-total", "160M", "ballast"]);
    let mut fill = fill.stdout(Stdio::null()).spawn()?;
    let full = site.until("full", |it| it.health == ReplicationHealth::Full);
    let full = full.await;
    fill.kill().and_then(|()| fill.wait())?;
    full?;
    assert!(site.alerts().await?.iter().any(|it| it == "pool_full"));
    // The killed client's watch takes 30 seconds to expire.
    retry(async || site.rbd(&["rm", "ballast"]).await).await?;
    site.until_healthy("freed").await?;
    site.set(json!({"reserve_percent": 10})).await?;

    let [on, off] = [true, false].map(|on| MaintenanceSet { on });
    let reboot = PowerRequest {
        action: PowerAction::Reboot,
    };
    api.host_maintenance_set("dev-3", &on).await?;
    let refused = api.host_power("dev-2", &reboot).await;
    refusal(
        refused,
        ErrorCode::UnsafeToStop,
        "`dev-3` is in maintenance",
    );
    api.host_maintenance_set("dev-3", &off).await?;

    for host in 0..3 {
        let zone = from_value(json!({"zone": format!("Room {host}")}))?;
        api.host_zone_set(site.name(host), &zone).await?;
    }
    assert_eq!(site.view().await?.failure_domain, FailureDomain::Zone);
    retry(async || {
        site.logs()
            .contains(r#""val":"by-zone""#)
            .then_some(())
            .context("no zones")
    })
    .await?;

    let before = site
        .daemons(1)
        .iter()
        .map(|it| it.pid())
        .collect::<Vec<_>>();
    site.set_address(1, 12)?;
    retry(async || {
        let now = site.daemons(1);
        let is_new = now.len() == 3 && now.iter().all(|it| !before.contains(&it.pid()));
        is_new.then_some(()).context("not restarted")
    })
    .await?;
    site.verify("data", &data).await?;
    site.until_healthy("one address changed").await?;

    (0..3).for_each(|host| site.cut_power(host));
    for host in 0..3 {
        site.set_address(host, 21 + host)?;
        site.cluster.hosts[host].restart().await?;
    }
    retry(async || site.verify("data", &data).await).await?;
    site.until_healthy("all addresses changed during an outage")
        .await?;
    retry(async || Ok(site.api()?.host_power("dev-2", &reboot).await?)).await?;
    let refused = site.api()?.host_power("dev-3", &reboot).await;
    refusal(refused, ErrorCode::UnsafeToStop, "`dev-2`");
    retry(async || Ok(site.api()?.host_power("dev-3", &reboot).await?)).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs Ceph for about two minutes"]
async fn a_full_pool_accepts_writes_until_its_vm_has_failed_over() -> Result<()> {
    let Some(mut site) = Site::start(3).await? else {
        return Ok(());
    };
    site.create(&[0, 1, 2]).await?;
    let (api, data) = (site.api()?, site.store("data").await?);
    let spec = from_value(json!({"name": "root", "size": 1, "pool": "fast"}))?;
    api.task_wait(api.volume_create(&spec).await?.task, LIMIT)
        .await?;
    let spec = json!({
        "name": "web", "host": "dev-3", "memory": 512, "vcpus": 1,
        "boot": {"firmware": {}}, "disks": [{"volume": "root"}],
    });
    api.vm_create(&from_value(spec)?).await?;
    api.task_wait(api.vm_start("web").await?.task, LIMIT)
        .await?;
    retry(async || {
        let loss = api.host_loss_get(api.vm_get("web").await?.host).await?;
        let restarts = loss.vms.iter().any(|vm| vm.on.is_some());
        ensure!(loss.decides && restarts, "{loss:?}");
        Ok(())
    })
    .await?;
    site.set(json!({"reserve_percent": 99})).await?;
    ceph_refuses_writes(&site).await?;
    // The VM's volume is simulated. It stays full until Ceph has accepted a write.
    let pool = api.pool_get("fast").await?.id;
    let marker = site
        .host_dir(0)
        .with_file_name("exports")
        .join(format!("{pool}/full"));
    fs::write(&marker, "")?;

    site.cut_power(2);
    retry(async || {
        let vm = api.vm_get("web").await?;
        let waits = vm
            .condition
            .as_ref()
            .is_some_and(|it| it.code == FaultCode::NoSpace);
        ensure!(vm.phase == VmPhase::Starting && waits, "{vm:?}");
        Ok(())
    })
    .await?;
    // Like a new writer, this registers a watch and changes the image's metadata.
    let record = ["image-meta", "set", "data", "writer", "new"];
    retry(async || site.rbd(&record).await).await?;
    site.until("still reported as full", |it| {
        it.health == ReplicationHealth::Full
    })
    .await?;
    fs::remove_file(marker)?;
    retry(async || {
        let vm = api.vm_get("web").await?;
        ensure!(vm.phase == VmPhase::Running, "{vm:?}");
        Ok(())
    })
    .await?;
    ceph_refuses_writes(&site).await?;
    site.set(json!({"reserve_percent": 10})).await?;
    retry(async || site.verify("data", &data).await).await
}

async fn ceph_refuses_writes(site: &Site) -> Result<()> {
    retry(async || {
        let map = site.ceph(json!({"prefix": "osd dump"})).await?;
        let flags = map["pools"][0]["flags_names"].as_str().unwrap_or_default();
        ensure!(flags.split(',').any(|it| it == "full"), "{map}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs Ceph for about three minutes"]
async fn a_new_cluster_recovers_the_pool_from_its_disks() -> Result<()> {
    let (Some(mut old), Some(new)) = (Site::start(3).await?, Site::start(3).await?) else {
        return Ok(());
    };
    old.create(&[0, 1, 2]).await?;
    let api = old.api()?;
    let spec = from_value(json!({"name": "Büro 1", "size": 40, "pool": "fast"}))?;
    let volume = api.volume_create(&spec).await?.object.id;
    let pool = api.pool_get("fast").await?.id;
    let image = format!("lqx-{}-{volume}", pool.0.simple());
    let data = old.store(&image).await?;
    old.rbd(&["snap", "create", &format!("{image}@s1")]).await?;
    // The leader stores the volume's name before it reports the next change.
    old.change(&[old.plug(2, "b")?], &[]).await?;
    old.until_healthy("added a disk").await?;
    for (host, mib) in [(0, 1280_u64 + 512), (2, 2 * 1280 + 512)] {
        let limit = fs::read_to_string(old.host_dir(host).join("cgroup/storage/memory.max"))?;
        assert_eq!(limit, (mib << 20).to_string());
    }
    (0..3).for_each(|host| old.cut_power(host));

    let api = new.api()?;
    let request = from_value(json!({"name": "found"}))?;
    refusal(
        api.pool_recover(&request).await,
        ErrorCode::NotFound,
        "no reachable host",
    );
    let attach = |from, disk, to| {
        fs::create_dir_all(new.host_dir(to).join("disks"))?;
        fs::rename(old.disk_dir(from, disk), new.disk_dir(to, disk))
    };
    attach(0, "a", 1)?;
    attach(1, "a", 2)?;
    attach(2, "a", 0)?;
    let refused = api.pool_recover(&request).await;
    refusal(refused, ErrorCode::NotReady, "`b` of host `dev-3`");
    attach(2, "b", 0)?;
    let request = from_value(json!({"name": "fast"}))?;
    api.task_wait(api.pool_recover(&request).await?.task, LIMIT)
        .await?;
    new.until_healthy("recovered").await?;
    let found = api.volume_get("Büro 1").await?;
    assert_eq!((found.id, found.size.0), (volume, 40));
    new.verify(&image, &data).await?;
    let snapshots = String::from_utf8(new.rbd(&["snap", "ls", &image]).await?)?;
    assert!(snapshots.contains("recovered") && !snapshots.contains(" s1 "));
    uneven_disks_are_balanced(&new).await?;
    new.verify(&image, &data).await
}

/// Moves all eight placement groups to one of the first host's two disks, and expects four back.
async fn uneven_disks_are_balanced(site: &Site) -> Result<()> {
    let mut osds = Vec::new();
    let map = site.ceph(json!({"prefix": "osd dump"})).await?;
    for disk in ["a", "b"] {
        let uuid = site.disk(0, disk).await?.to_string();
        let all = map["osds"].as_array().context("no OSDs")?;
        let osd = all.iter().find(|it| it["uuid"] == uuid);
        osds.push(osd.context("no such OSD")?["osd"].clone());
    }
    let pool = &map["pools"][0]["pool"];
    let groups: Vec<_> = (0..8).map(|index| format!("{pool}.{index}")).collect();
    for group in &groups {
        let command = json!({"prefix": "osd pg-upmap-items", "pgid": group, "id": osds});
        site.ceph(command).await?;
    }
    let started = Instant::now();
    loop {
        let mut count = 0;
        for group in &groups {
            let found = site
                .ceph(json!({"prefix": "pg map", "pgid": group}))
                .await?;
            let acting = found["acting"].as_array().context("no acting set")?;
            count += usize::from(acting.contains(&osds[0]) && found["up"] == found["acting"]);
        }
        if count == 4 {
            return site.until_healthy("balanced").await;
        }
        assert!(started.elapsed() < LIMIT, "the disk has {count} groups");
    }
}
