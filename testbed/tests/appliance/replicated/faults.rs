//! The fault contract of all pools on a replicated pool: it fills up, and its daemons hang and die.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use api::client::Client;
use api::pools::replicated::{RESERVE_PERCENT, ReplicationHealth};
use api::pools::{PoolKind, PoolUpdate};
use testbed::expect::{eventually, secs};

use super::ceph::{self, DAEMONS};
use super::fixture::{Fixture, POOL, poll};
use crate::pool_contract::faults::Writer;

/// About 4 % of an OSD, which exceeds the variation in BlueStore's own usage.
const BALLAST_MIB: u64 = 128;
/// Longer than Ceph's heartbeat grace and the timeouts of the pool's driver.
const HANG: Duration = secs(60);
/// The hosts whose daemons hang. The VM runs on the remaining one.
const VICTIMS: [usize; 2] = [1, 2];

pub async fn set_reserve(api: &Client, percent: u8) -> Result<()> {
    let PoolKind::Replicated(mut settings) = api.pool_get(POOL).await?.kind else {
        bail!("the pool is not replicated");
    };
    settings.reserve_percent = Some(percent);
    let update = PoolUpdate {
        kind: Some(PoolKind::Replicated(settings)),
        ..PoolUpdate::default()
    };
    api.pool_update(POOL, &update).await?;
    Ok(())
}

/// Writes the volume `ballast`. Returns a reserve with which the pool is full until that volume is
/// deleted, because filling whole disks would take too long under emulation.
pub async fn add_ballast(fixture: &mut Fixture<'_>) -> Result<u8> {
    let create = format!("volume create ballast --size {BALLAST_MIB}M --pool {POOL}");
    fixture.host.ok(&create)?;
    let id = fixture.host.api.volume_get("ballast").await?.id.to_string();
    let agent = fixture.agent(1)?;
    let (before, _) = ceph::fullest_osd(agent)?;
    let images = ceph::rbd(agent, "ls")?;
    let image = images.lines().find(|name| name.ends_with(&id));
    let image = image.with_context(|| format!("{id} is not in {images}"))?;
    // With its cache, librbd keeps up to 24 MiB in flight whatever the thread count. Emulated hosts
    // cannot encrypt that much within Ceph's timeouts, and all other requests queue behind it.
    let options =
        format!("--rbd-cache=false --io-size 1M --io-threads 1 --io-total {BALLAST_MIB}M");
    ceph::rbd(
        agent,
        &format!("bench --io-type write {options} --image {image}"),
    )?;

    let ballast = BALLAST_MIB << 10;
    let (used, total) = eventually("Ceph counts the ballast", secs(180), async || {
        let (used, total) = ceph::fullest_osd(agent)?;
        let has_grown = used >= before + ballast * 3 / 4;
        ensure!(has_grown, "{used} KiB are used, and {before} KiB before");
        Ok(Some((used, total)))
    })
    .await?;
    // Rounded down, the limit is 32 to 64 MiB below the usage.
    let limit = (used - ballast / 4) * 100 / total;
    fixture.say(&format!(
        "{used} of {total} KiB are used; full at {limit} %"
    ));
    Ok(100 - u8::try_from(limit)?)
}

pub async fn fills_up(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.remove_vm().await?;
    let host = fixture.host.clone();
    let mut writer = Writer::start(&host, Some(POOL)).await?;
    let reserve = add_ballast(fixture).await?;
    set_reserve(&host.api, reserve).await?;
    fixture
        .pool_becomes(&host.api, ReplicationHealth::Full)
        .await?;
    eventually("the full pool raises an alert", secs(120), async || {
        let mut alerts = host.api.alert_list().await?.items.into_iter();
        Ok(alerts.find(|it| it.kind.starts_with("pool_") && it.kind.ends_with("_full")))
    })
    .await?;
    let free = || {
        fixture.say("deleting the ballast");
        host.ok("volume delete ballast --purge").map(drop)
    };
    writer.survives_pause(free).await?;
    fixture.say("the guest paused, and resumed with every write");
    set_reserve(&host.api, RESERVE_PERCENT).await?;
    fixture.all_is_healthy().await?;
    writer.restart().await
}

pub async fn hangs(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.remove_vm().await?;
    let first = fixture.host.clone();
    let mut writer = Writer::start(&first, Some(POOL)).await?;
    for host in VICTIMS {
        let agent = fixture.agent(host)?;
        let daemons = ceph::daemons(agent)?;
        let osd = daemons.iter().find(|it| ceph::program(it) == "ceph-osd");
        agent.freeze(osd.context("no OSD runs")?.pid, true)?;
    }
    writer.is_blocked_for(HANG).await?;

    fixture.say("the guest's writes wait; killing all daemons of two hosts");
    let mut killed = Vec::new();
    for host in VICTIMS {
        let agent = fixture.agent(host)?;
        for daemon in ceph::daemons(agent)? {
            agent.kill(daemon.pid)?;
            killed.push((host, daemon.pid));
        }
    }
    poll("hostd restarts the daemons", async || {
        for host in VICTIMS {
            let mut found = ceph::daemons(fixture.agent(host)?)?;
            found.retain(|it| !killed.contains(&(host, it.pid)));
            ensure!(found.iter().map(ceph::program).eq(DAEMONS), "{found:?}");
        }
        Ok(())
    })
    .await?;
    fixture.say("hostd has restarted the daemons");
    fixture.all_is_healthy().await?;
    writer.finish_without_errors().await?;
    fixture.say("the guest continued without an I/O error");
    writer.restart().await
}
