//! A guest writes while paths fail, the pool is full, and the SAN hangs and restarts.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use api::FaultCode;
use api::pools::PathState::{Active, Failed};
use api::pools::{NvmeTcp, SharedLun};
use testbed::expect::{eventually, secs};
use testbed::san::{PORTALS, Protocol, SUBSYSTEM, San};
use testbed::verifier::Journal;

use super::fixture::{Fixture, MAIN_LUN, NVME_LUN, POOL, SLOW, VM, create_pool, poll};
use super::guest::{self, Guest, OVERFLOW};
use super::lifecycle::offers_no_local_disk;
use crate::pool_contract::faults::Writer;
use crate::pool_contract::multipath::longest_pause;
use crate::pool_contract::{self, multipath};

/// The first part of the names of the volumes that fill the pool.
pub const BALLAST: &str = "ballast";
/// Longer than the timeouts of SCSI commands and of the pool's programs.
const HANG: Duration = secs(45);
/// Generous for an emulated host. The progress log has the real times.
const FAILOVER_MAX: Duration = secs(30);

/// Cuts and restores each path while the guest writes, flushes and reads back.
pub async fn cut_paths_in_turn(fixture: &Fixture<'_>, pool: &str, lun: usize) -> Result<()> {
    let (api, host, file) = (fixture.api(), &fixture.host, fixture.san.file(lun));
    multipath::pool_shows(host, pool, &[Active, Active]).await?;
    let (mut verifier, mut journal) = (guest::open(&api).await?, Journal::on_disk(0));
    journal.resume(&mut verifier).await?;
    let usual = longest_pause(file).await?;
    fixture.say(&format!("with both paths, writes pause for {usual:.1?}"));
    for (portal, states) in [(0, [Failed, Active]), (1, [Active, Failed])] {
        fixture.set_path(portal, false)?;
        let pause = longest_pause(file).await?;
        fixture.say(&format!(
            "without path {portal}, writes paused for {pause:.1?}"
        ));
        ensure!(pause < FAILOVER_MAX, "the failover took {pause:?}");
        multipath::pool_shows(host, pool, &states).await?;
        fixture.set_path(portal, true)?;
        multipath::pool_shows(host, pool, &[Active, Active]).await?;
    }
    journal.verify(&mut verifier).await?;
    verifier.pause().await
}

pub async fn paths(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_guest().await?;
    let api = fixture.api();
    cut_paths_in_turn(fixture, POOL, MAIN_LUN).await?;
    fixture.check_registrations()?;
    if guest.chunks == 0 {
        guest.write(&api, 1).await?;
    }
    eventually("writes use the optimized path", secs(45), async || {
        let before = fixture.san.written_mib(MAIN_LUN)?;
        guest.rewrite(&api).await?;
        let after = fixture.san.written_mib(MAIN_LUN)?;
        let is_optimized = after[0] > before[0] && after[1] == before[1];
        ensure!(is_optimized, "MiB by portal: {before:?}, then {after:?}");
        Ok(Some(()))
    })
    .await?;
    guest.check(&api).await?;
    fixture.guest = Some(guest);
    Ok(())
}

/// Takes the free extents with empty volumes, which start with about an eighth of their size.
pub async fn fill_pool(fixture: &Fixture<'_>) -> Result<()> {
    for number in 0..8 {
        let free = fixture.metadata()?.free_mib();
        if free == 0 {
            return Ok(());
        }
        // The smallest volumes take the rest, however the pool rounds.
        let size_mib = (8 * free.saturating_sub(8)).max(1);
        let name = format!("{BALLAST}{number}");
        let created = fixture.create_volume(&name, size_mib).await;
        created.with_context(|| format!("creating {size_mib} MiB while {free} MiB are free"))?;
    }
    bail!("the pool does not fill up")
}

pub async fn full(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_guest().await?;
    let api = fixture.api();
    fill_pool(fixture).await?;
    guest.begin(&api, OVERFLOW).await?;
    poll("the guest is paused and an alert is raised", async || {
        let condition = api.vm_get(VM).await?.condition;
        let is_paused = condition
            .as_ref()
            .is_some_and(|it| it.code == FaultCode::NoRoom);
        let alerts = api.alert_list().await?.items;
        let mut kinds = alerts.iter().map(|it| &it.kind);
        let has_alert = kinds.any(|it| it.starts_with("pool_") && it.ends_with("_full"));
        ensure!(is_paused && has_alert, "{condition:?}, {alerts:?}");
        Ok(())
    })
    .await?;
    fixture.say("the guest is paused; deleting the ballast");
    fixture.delete_volumes(BALLAST).await?;
    guest.finish(&api, OVERFLOW).await?;
    fixture.guest = Some(guest);
    Ok(())
}

pub async fn hang(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_guest().await?;
    let (api, host) = (fixture.api(), fixture.host.clone());
    let mut writer = Writer::in_guest(&host, guest::open(&api).await?);
    fixture.set_both_paths(false)?;
    fixture.san.freeze(true)?;
    writer.is_blocked_for(HANG).await?;
    multipath::pool_shows(&host, POOL, &[Failed, Failed]).await?;
    fixture.say("the guest's writes wait; restarting the SAN");
    fixture.san.restart()?;
    fixture.set_both_paths(true)?;
    writer.finish_without_errors().await?;
    drop(writer);
    fixture.say("the guest continued without an I/O error");
    fixture.all_is_healthy().await?;
    guest.check(&api).await?;
    // Metadata changes work again too.
    fixture.create_volume("probe", 8).await?;
    fixture.delete_volume("probe").await?;
    fixture.guest = Some(guest);
    Ok(())
}

/// Creates the pool `nvme`, whose target has no reservations.
pub async fn create_nvme_pool(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.remove_all().await?;
    fixture.export(NVME_LUN, Protocol::NvmeTcp)?;
    let settings = SharedLun {
        luns: vec![San::wwid(NVME_LUN, Protocol::NvmeTcp)],
        nvme_tcp: Some(NvmeTcp {
            portals: PORTALS.iter().map(ToString::to_string).collect(),
            subsystem: SUBSYSTEM.to_owned(),
        }),
        ..SharedLun::default()
    };
    let api = fixture.api();
    create_pool(&api, "nvme", settings).await?;
    poll("the pool says that it has no reservations", async || {
        let pool = api.pool_get("nvme").await?;
        let warning = pool.status.as_ref().and_then(|it| it.warning.as_ref());
        let warns = warning.is_some_and(|it| it.contains("reservations"));
        let knows = pool.datastore.as_ref().is_some_and(|it| !it.reservations);
        ensure!(warns && knows, "{pool:?}");
        Ok(())
    })
    .await
}

pub async fn nvme(fixture: &mut Fixture<'_>) -> Result<()> {
    create_nvme_pool(fixture).await?;
    offers_no_local_disk(fixture).await?;
    let api = fixture.api();
    // This guest also covers linked clones.
    let mut guest = Guest::start(fixture, "--pool nvme --linked", false).await?;
    pool_contract::expect(&mut guest::open(&api).await?, 0, "image").await?;
    guest.write(&api, OVERFLOW).await?;
    cut_paths_in_turn(fixture, "nvme", NVME_LUN).await?;
    guest.verify(&api, 0..guest.chunks).await?;
    fixture.remove_all().await?;
    api.task_wait(api.pool_delete("nvme").await?.task, SLOW)
        .await?;
    fixture.all_is_healthy().await
}

/// Waits until the multipath map of the last host has this many active paths.
async fn map_has_paths(fixture: &mut Fixture<'_>, count: usize) -> Result<()> {
    poll(&format!("the map has {count} active paths"), async || {
        let status = multipath::map_status(fixture.lab)?;
        let words = Vec::from_iter(status.split_whitespace());
        let active = words
            .windows(2)
            .filter(|it| it[0].contains(':') && it[1] == "A");
        ensure!(active.count() == count, "{status}");
        Ok(())
    })
    .await
}

/// The SAN has an outage while no host has quorum.
pub async fn no_quorum(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.remove_all().await?;
    for host in 0..fixture.hosts.len() {
        fixture.lab.network()?.cut_off(host);
    }
    // Leases last 20 s. Until then, the first path to return would replace both in the map.
    let leases_end = tokio::time::sleep(secs(25));
    fixture.set_both_paths(false)?;
    map_has_paths(fixture, 0).await?;
    leases_end.await;
    fixture.set_both_paths(true)?;
    map_has_paths(fixture, 2).await?;
    fixture.lab.network()?.mend();
    fixture.all_is_healthy().await
}
