//! Creating the pool, its first volumes, and its growth.

use std::fs;
use std::os::unix::fs::FileExt;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use api::pools::{Iscsi, LunScan, PathState, PoolKind, PoolUpdate, SharedLun};
use api::users::Secret;
use testbed::expect::secs;
use testbed::media;
use testbed::san::{CHAP, MUTUAL_CHAP, Protocol};
use testbed::verifier::{MIB, pattern, stamp};

use super::faults::{BALLAST, fill_pool};
use super::fixture::{
    ADAPTER_WWID, Fixture, MAIN_LUN, POOL, SECOND_LUN, SECTORS_LUN, VM, VMFS_LUN, create_pool,
    iscsi, poll, settings, wwid,
};
use super::guest::{self, DISK_MIB, FIRST_CHUNK_MIB, FORBIDDEN, Guest, OVERFLOW, STAMP};
use crate::pool_contract::{HEAD, multipath};

const GROWTH_MIB: u64 = 64;

/// A pool with these settings must be refused within 30 s, for this cause.
async fn is_refused(fixture: &Fixture<'_>, settings: SharedLun, cause: &str) -> Result<()> {
    let (api, started) = (fixture.api(), Instant::now());
    let Err(error) = create_pool(&api, "bad", settings).await else {
        bail!("the pool was created, although `{cause}` was expected");
    };
    let (error, elapsed) = (format!("{error:#}"), started.elapsed());
    fixture.say(&format!("refused after {elapsed:.0?}: {error}"));
    ensure!(error.contains(cause), "`{cause}` is not in: {error}");
    ensure!(elapsed < secs(30), "the refusal took {elapsed:?}");
    poll("the refused pool is gone", async || {
        let pools = api.pool_list().await?.items;
        ensure!(pools.is_empty(), "{pools:?}");
        Ok(())
    })
    .await
}

pub async fn refusals(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.export(VMFS_LUN, Protocol::Iscsi)?;
    let before = media::digest(fixture.san.file(VMFS_LUN))?;
    let scan = LunScan {
        iscsi: Some(iscsi()),
        ..LunScan::default()
    };
    let (api, host) = (fixture.api(), fixture.hosts[0].id);
    let luns = api.host_lun_scan(host, &scan).await?.luns;
    fixture.say(&format!("{luns:?}"));
    let found = luns.iter();
    let found = Vec::from_iter(found.map(|it| (it.wwid.clone(), it.paths, it.contents.as_deref())));
    ensure!(found == [(wwid(MAIN_LUN), 2, None), (wwid(VMFS_LUN), 2, Some("VMFS"))]);

    is_refused(fixture, settings(&[MAIN_LUN, VMFS_LUN]), "VMFS").await?;
    ensure!(media::digest(fixture.san.file(VMFS_LUN))? == before);
    let reservation = fixture.san.reservation(VMFS_LUN)?;
    ensure!(reservation.paths.is_empty(), "{reservation:?}");

    let wrong = || Some(Secret("chap-false-secret".to_owned()));
    let with = |iscsi: Iscsi| SharedLun {
        iscsi: Some(iscsi),
        ..settings(&[MAIN_LUN])
    };
    let mut target = iscsi();
    target.secret = wrong();
    is_refused(fixture, with(target), "rejected").await?;
    let mut target = iscsi();
    target.mutual_secret = wrong();
    is_refused(fixture, with(target), "failed to authenticate itself").await?;

    fixture.set_both_paths(false)?;
    is_refused(fixture, settings(&[MAIN_LUN]), "responding").await?;
    fixture.set_both_paths(true)
}

pub async fn create(fixture: &mut Fixture<'_>) -> Result<()> {
    create_pool(&fixture.api(), POOL, settings(&[MAIN_LUN])).await?;
    fixture.all_is_healthy().await?;
    ensure!(fixture.datastore().await?.reservations);
    let mut shown = fixture.host.ok(&format!("pool show {POOL}"))?;
    ensure!(shown.contains(&wwid(MAIN_LUN)), "{shown}");
    shown += &fixture.host.lqx.json("pool list")?.to_string();
    shown += &format!("{:?}", fixture.api().system_logs(None).await?);
    ensure!(!shown.contains(CHAP.1) && !shown.contains(MUTUAL_CHAP.1));
    offers_no_local_disk(fixture).await
}

/// Besides the LUNs, a host has only its boot disk, so any usable disk would be a LUN.
pub async fn offers_no_local_disk(fixture: &Fixture<'_>) -> Result<()> {
    let api = fixture.api();
    let disks = api.host_disk_list(fixture.hosts[0].id).await?.items;
    ensure!(disks.iter().all(|it| it.unusable.is_some()), "{disks:?}");
    Ok(())
}

/// A datastore on a LUN that the kernel sees without a login.
pub async fn adapter(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.remove_all().await?;
    let (api, scan) = (fixture.api(), LunScan::default());
    let luns = api.host_lun_scan(fixture.hosts[0].id, &scan).await?.luns;
    let lun = luns.iter().find(|it| it.wwid == ADAPTER_WWID);
    let is_offered = lun.is_some_and(|it| it.paths == 2 && it.contents.is_none());
    ensure!(is_offered, "{luns:?}");
    let create = format!("pool create adapter --shared-lun {ADAPTER_WWID}");
    fixture.host.ok(&create)?;
    multipath::pool_shows(&fixture.host, "adapter", &[PathState::Active; 2]).await?;
    let mut guest = Guest::start(fixture, "--pool adapter", false).await?;
    guest.write(&api, OVERFLOW).await?;
    guest.check(&api).await?;
    fixture.remove_other_pools().await
}

/// A second datastore on the same target, whose LUN has 4096-byte sectors.
pub async fn sectors(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.remove_all().await?;
    fixture.export(SECTORS_LUN, Protocol::Iscsi)?;
    let api = fixture.api();
    create_pool(&api, "sectors", settings(&[SECTORS_LUN])).await?;
    let mut guest = Guest::start(fixture, "--pool sectors", false).await?;
    guest::open(&api).await?.write(0, 257..258, STAMP).await?;
    guest.write(&api, OVERFLOW).await?;
    // A new VM process reads from the LUN.
    fixture.host.kill_vm().await?;
    fixture.host.start_vm().await?;
    guest.has_booted(&api).await?;
    let mut verifier = guest::open(&api).await?;
    for (range, stamp) in [(256..257, 0), (257..258, STAMP), (258..264, 0)] {
        verifier.expect(0, range, stamp).await?;
    }
    fixture.remove_other_pools().await?;
    // The main pool must have kept the sessions that both pools used.
    fixture.all_is_healthy().await
}

/// A running linked clone with a snapshot leaves the pool, and returns with another snapshot.
pub async fn moves(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.remove_all().await?;
    let host = &fixture.host;
    let pool = format!("--pool {POOL}");
    host.ok(&format!(
        "volume create data --size 32M --from-image seed --linked {pool}"
    ))?;
    host.create_vm("data").await?;
    let mut verifier = host.start_vm().await?;
    let mut expected = vec![(HEAD, stamp("image")), (9 * MIB..10 * MIB, 0)];
    for (start, to) in [(MIB, "--local"), (5 * MIB, pool.as_str())] {
        let [frozen, replaced, later] =
            [0, 1, 2].map(|it| start + it * MIB..start + (it + 1) * MIB);
        verifier
            .write(0, start..replaced.end, stamp("frozen"))
            .await?;
        host.ok(&format!("vm snapshot create {VM} first"))?;
        verifier.write(0, replaced.clone(), stamp("head")).await?;
        host.ok(&format!(
            "volume move data {to} --drop-snapshots --accept-risk"
        ))?;
        verifier.write(0, later.clone(), stamp("moved")).await?;
        expected.extend([
            (frozen, stamp("frozen")),
            (replaced, stamp("head")),
            (later, stamp("moved")),
        ]);
        poll("the snapshot and the old layers are deleted", async || {
            let vm = host.api.vm_get(VM).await?;
            ensure!(vm.snapshots.is_empty(), "{vm:?}");
            let volume = host.api.volume_get("data").await?;
            let layers = fixture.metadata()?.of(volume.id).len();
            ensure!(layers == usize::from(to == pool), "{layers} layers");
            Ok(())
        })
        .await?;
    }
    // A new VM process reads from the LUN.
    host.kill_vm().await?;
    let mut verifier = host.start_vm().await?;
    for (range, stamp) in expected {
        verifier.expect(0, range, stamp).await?;
    }
    fixture.remove_all().await?;
    fixture.has_no_stray_lvs().await
}

/// Imports and deletes a volume. Returns the extents that it had.
async fn leave_old_data(fixture: &Fixture<'_>) -> Result<Vec<(String, u64, u64)>> {
    let (host, file) = (&fixture.host, fixture.lab.file("old.raw"));
    fs::write(&file, pattern(0..2 * MIB, FORBIDDEN))?;
    host.ok(&format!("image upload {} --name old", file.display()))?;
    host.ok(&format!(
        "volume create old --size {DISK_MIB}M --from-image old --pool {POOL}"
    ))?;
    let (id, metadata) = (host.api.volume_get("old").await?.id, fixture.metadata()?);
    let volumes = metadata.of(id);
    let segments = volumes.first().context("no LV")?.segments.clone();
    fixture.delete_volume("old").await?;
    fixture.has_no_stray_lvs().await?;
    // Unlike the lab's SAN, an array may keep the data of discarded extents.
    let lun = fs::File::options()
        .write(true)
        .open(fixture.san.file(MAIN_LUN))?;
    for (_, first, count) in &segments {
        let old = pattern(0..count * metadata.extent_mib * MIB, FORBIDDEN);
        lun.write_all_at(&old, metadata.offset(*first))?;
    }
    Ok(segments)
}

/// A new volume gets the extents of a deleted one, and must not show their contents.
pub async fn reuse(fixture: &mut Fixture<'_>) -> Result<()> {
    let api = fixture.api();
    let old = leave_old_data(fixture).await?;
    let guest = fixture.take_guest().await?;
    let metadata = fixture.metadata()?;
    let new = metadata.of(guest.volume);
    fixture.say(&format!("a deleted volume had {old:?}; now {new:?}"));
    let start = |segments: &[(String, u64, u64)]| segments.first().map(|it| it.1);
    let is_reused = new.iter().any(|it| start(&it.segments) == start(&old));
    ensure!(is_reused, "the new volume has other extents");

    // Each write allocates a cluster and fills little of it. All extents hold old data.
    let (mut verifier, written) = (guest::open(&api).await?, [257, 1030, 9999]);
    for sector in written {
        verifier.write(0, sector..sector + 1, STAMP).await?;
    }
    verifier.expect(0, HEAD, stamp("image")).await?;
    let mut blank = HEAD.end;
    for sector in written {
        verifier.expect(0, blank..sector, 0).await?;
        verifier.expect(0, sector..sector + 1, STAMP).await?;
        blank = sector + 1;
    }
    verifier.expect(0, blank..FIRST_CHUNK_MIB * MIB, 0).await?;
    fixture.guest = Some(guest);
    Ok(())
}

/// A guest writes through an extension and a snapshot, and reads everything back.
pub async fn smoke(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_guest().await?;
    let api = fixture.api();
    let sizes = guest.write_past(fixture, 1).await?;
    fixture.say(&format!("{} chunks took {sizes:?} MiB", guest.chunks));
    ensure!(sizes[0] <= DISK_MIB / 4, "the volume is not thin");
    fixture.host.ok(&format!("vm snapshot create {VM} first"))?;
    let layers = fixture.metadata()?.of(guest.volume).len();
    ensure!(layers == 2, "the volume has {layers} layers");
    guest.write(&api, 1).await?;
    guest.verify(&api, 0..guest.chunks).await?;
    fixture.guest = Some(guest);
    Ok(())
}

async fn capacity_reaches(fixture: &Fixture<'_>, mib: u64) -> Result<()> {
    poll(&format!("the pool has {mib} MiB"), async || {
        let status = fixture.api().pool_get(POOL).await?.status;
        let total = status.as_ref().map_or(0, |it| it.total_bytes);
        ensure!(total >> 20 >= mib, "{status:?}");
        Ok(())
    })
    .await
}

fn capacity_on_the_luns(fixture: &Fixture<'_>) -> Result<u64> {
    let metadata = fixture.metadata()?;
    Ok(metadata.extents * metadata.extent_mib)
}

/// Asks for the second LUN, and returns why it was not added.
async fn add_second_lun(fixture: &Fixture<'_>, erase: bool) -> Result<Option<String>> {
    let mut settings = settings(&[MAIN_LUN, SECOND_LUN]);
    settings.erase.extend(erase.then(|| wwid(SECOND_LUN)));
    let update = PoolUpdate {
        kind: Some(PoolKind::SharedLun(settings)),
        ..PoolUpdate::default()
    };
    fixture.api().pool_update(POOL, &update).await?;
    poll("the request has ended", async || {
        let datastore = fixture.datastore().await?;
        ensure!(datastore.adding.is_empty(), "{datastore:?}");
        Ok(datastore.add_failure.map(|it| it.cause))
    })
    .await
}

pub async fn growth(fixture: &mut Fixture<'_>) -> Result<()> {
    let mut guest = fixture.take_guest().await?;
    let before = capacity_on_the_luns(fixture)?;
    let size_mib = fs::metadata(fixture.san.file(MAIN_LUN))?.len() >> 20;
    fixture.san.grow(MAIN_LUN, size_mib + GROWTH_MIB)?;
    capacity_reaches(fixture, before + GROWTH_MIB).await?;
    ensure!(capacity_on_the_luns(fixture)? == before + GROWTH_MIB);
    fixture.say("the pool has grown with its LUN");

    // The next extension must then use the second LUN.
    fill_pool(fixture).await?;
    fixture.export(SECOND_LUN, Protocol::Iscsi)?;
    let cause = add_second_lun(fixture, false).await?;
    ensure!(
        cause.as_ref().is_some_and(|it| it.contains("VMFS")),
        "{cause:?}"
    );
    let cause = add_second_lun(fixture, true).await?;
    ensure!(cause.is_none(), "{cause:?}");
    fixture.luns.push(SECOND_LUN);
    capacity_reaches(fixture, before + GROWTH_MIB + 128).await?;
    fixture.check_registrations()?;
    fixture.say("the pool has grown by a LUN");

    let (api, first) = (fixture.api(), guest.chunks);
    let uses_second_lun = |volume| -> Result<bool> {
        let metadata = fixture.metadata()?;
        let volumes = metadata.of(volume);
        let mut segments = volumes.iter().flat_map(|it| &it.segments);
        Ok(segments.any(|(pv, ..)| pv == "pv1"))
    };
    while !uses_second_lun(guest.volume)? {
        guest.write(&api, 1).await?;
    }
    // An extension is ahead of the guest, whose data must reach the new extents.
    let written = |fixture: &mut Fixture<'_>| -> Result<u64> {
        Ok(fixture.san.written_mib(SECOND_LUN)?.iter().sum())
    };
    let initial = written(fixture)?;
    while written(fixture)? == initial {
        guest.write(&api, 1).await?;
    }
    guest.verify(&api, first..guest.chunks).await?;
    fixture.delete_volumes(BALLAST).await?;
    fixture.guest = Some(guest);
    Ok(())
}
