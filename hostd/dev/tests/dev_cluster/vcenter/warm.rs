//! Warm copies and exports: their passes, their cutovers, and changes to their sources.

use anyhow::{Context as _, Result};
use api::import_plans::ImportMethod;
use api::import_plans::ImportPhase::{Done, Failed, Queued};
use api::units::Millis;
use hostd_vsphere::simulator::{DiskSpec, Filesystem, VSAN_DATASTORE};
use serde_json::json;

use super::fixture::{Fixture, NFS, STALL_BYTES, VMFS};
use super::waits::{condition, passes};
use crate::TIMEOUT;

#[tokio::test]
async fn a_warm_copy_follows_its_source_until_the_scheduled_cutover() -> Result<()> {
    let Some(it) = Fixture::start(1).await? else {
        return Ok(());
    };
    let id = it.add_busy_vm("db", &[NFS], 24)?;
    it.vcenter.create_snapshot(&id, "before")?;
    it.start_warm(json!({})).await?;
    let listings = it.vcenter.stats()?.listings;
    let ready = it.ready("db").await?;
    let downtime = ready.expected_downtime.context("no expected downtime")?;
    assert!(downtime.measured && downtime.bytes < 8 << 20, "{ready:?}");
    let ours = it.vcenter.snapshots(&id)?.remove(1).name;
    assert!(ours.starts_with("limiquantix-"), "{ours}");
    assert_eq!(ready.snapshots, [ours]);
    assert!(it.api.vm_get("db").await?.needs_source);
    assert!(it.api.vm_start("db").await.is_err());

    // Another product's snapshot splits the next delta into two layers.
    let read_before = it.vcenter.stats()?.file_bytes;
    it.write_mib(&id, 5)?;
    it.vcenter.create_snapshot(&id, "backup")?;
    it.vcenter.unmap(&id, 0, (6 << 20) - 4096, 65536)?;
    let later = Millis::now().0 + 3_600_000;
    it.cut_over(json!({"at": later})).await?;
    it.update_plan(json!({"sync_interval_seconds": 1})).await?;
    let synced = it
        .until("db", "two more passes", |vm, _| {
            passes(vm) >= passes(&ready) + 2
        })
        .await?;
    assert_eq!(synced.cutover_at, Some(Millis(later)));
    assert!(it.vcenter.is_on(&id)?);

    it.update_plan(json!({"sync_interval_seconds": 3600}))
        .await?;
    let at = Millis(Millis::now().0 + 3000);
    it.cut_over(json!({"at": at})).await?;
    it.imported("db", &id).await?;
    let done = it.reach("db", Done, None).await?;
    assert!(done.shutdown_at >= Some(at), "before {at:?}: {done:?}");
    it.cleaned_up(&id, &["before", "backup"]).await?;
    let source = it.vcenter.stats()?;
    assert!(source.file_bytes - read_before < 12 << 20, "{source:?}");
    assert!(source.host_file_requests > 0, "{source:?}");
    assert_eq!(source.listings, listings);
    Ok(())
}

#[tokio::test]
async fn locked_deltas_count_as_downtime_and_survive_a_new_registration() -> Result<()> {
    let Some(it) = Fixture::start(1).await? else {
        return Ok(());
    };
    let id = it.add_busy_vm("db", &[VMFS], 12)?;
    it.set_faults(|faults| (faults.cut_streams, faults.cut_after_bytes) = (1, STALL_BYTES))?;
    it.start_warm(json!({})).await?;
    let ready = it.ready("db").await?;
    assert_eq!(passes(&ready), 1);
    assert!(ready.warnings.concat().contains("locks"), "{ready:?}");
    it.vcenter.write_random(&id, 0, 2 << 20, 8 << 20)?;
    let id = it.vcenter.reregister(&id, false)?;
    it.until("db", "a longer expected downtime", |vm, _| {
        vm.source_id == id && vm.expected_downtime.is_some_and(|it| it.bytes >= 8 << 20)
    })
    .await?;
    it.cut_over(json!({})).await?;
    it.imported("db", &id).await?;
    assert_eq!(it.vcenter.stats()?.export_requests, 2);
    it.cleaned_up(&id, &[]).await
}

#[tokio::test]
async fn vsan_and_vvol_disks_are_exported_after_the_shutdown() -> Result<()> {
    let Some(mut it) = Fixture::start(1).await? else {
        return Ok(());
    };
    it.vcenter.add_datastore("array", Filesystem::Vvol)?;
    let vsan = it.add_busy_vm("vsan", &[VSAN_DATASTORE, VMFS], 4)?;
    it.start_warm(json!({})).await?;
    let ready = it.ready("vsan").await?;
    assert_eq!(
        (ready.phase, ready.method),
        (Queued, Some(ImportMethod::Export))
    );
    assert_eq!(ready.expected_downtime.map(|it| it.bytes), Some(8 << 20));
    assert!(it.vcenter.is_on(&vsan)?);

    it.set_faults(|faults| faults.stall_after_bytes = STALL_BYTES)?;
    it.cut_over(json!({})).await?;
    it.stalled("vsan").await?;
    assert!(it.api.vm_start("vsan").await.is_err());
    it.cluster.hosts[0].stop();
    it.vcenter.expire_leases()?;
    it.set_faults(|_| {})?;
    it.restart_host().await?;
    it.imported("vsan", &vsan).await?;
    it.api.import_plan_delete("move").await?;

    let vvol = it.add_busy_vm("vvol", &["array"], 4)?;
    it.start_plan(json!({
        "selection": {"vms": ["vvol"]}, "shut_down_sources": true, "start_after_copy": true,
    }))
    .await?;
    it.imported("vvol", &vvol).await?;
    assert_eq!(it.vcenter.stats()?.snapshots_max, 0);
    it.cleaned_up(&vvol, &[]).await
}

#[tokio::test]
async fn a_broken_lineage_fails_the_copy_before_any_shutdown() -> Result<()> {
    let Some(it) = Fixture::start(1).await? else {
        return Ok(());
    };
    let names = ["deleted", "reverted", "extended", "resized"];
    let mut ids = Vec::new();
    for name in names {
        ids.push(it.add_busy_vm(name, &[NFS], 2)?);
    }
    it.vcenter.create_snapshot(&ids[1], "old")?;
    it.start_warm(json!({})).await?;
    let mut snapshots = Vec::new();
    for name in names {
        snapshots.push(it.ready(name).await?.snapshots.remove(0));
    }

    // The cutovers are requested before the plan can notice the changes.
    it.set_faults(|faults| faults.outage = true)?;
    it.cut_over(json!({})).await?;
    it.vcenter.remove_snapshot(&ids[0], &snapshots[0])?;
    it.vcenter.revert(&ids[1], "old")?;
    it.vcenter.set_power(&ids[1], true)?;
    it.vcenter.add_disk(&ids[2], &DiskSpec::empty(1 << 20))?;
    it.vcenter.remove_snapshot(&ids[3], &snapshots[3])?;
    it.vcenter.resize_disk(&ids[3], 0, 3 << 20)?;
    it.set_faults(|_| {})?;
    for name in names {
        it.reach(name, Failed, Some("source_changed")).await?;
        assert!(it.api.vm_start(name).await.is_err(), "{name} started");
    }
    assert_eq!(it.vcenter.stats()?.calls_of("ShutdownGuest"), 0);
    it.cleaned_up(&ids[1], &["old"]).await?;
    it.cleaned_up(&ids[2], &[]).await?;

    it.retry_plan(json!({})).await?;
    it.cut_over(json!({})).await?;
    for (name, id) in names.into_iter().zip(&ids) {
        it.imported(name, id).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_pass_fails_if_its_disk_is_moved_but_survives_a_consolidation() -> Result<()> {
    let Some(it) = Fixture::start(1).await? else {
        return Ok(());
    };
    it.vcenter.add_datastore("other", Filesystem::Nfs)?;
    let id = it.add_busy_vm("db", &[NFS], 6)?;
    it.start_warm(json!({})).await?;
    it.ready("db").await?;
    it.hold_shutdown("db").await?;
    it.stall_final_pass("db", &id).await?;
    it.vcenter.move_disk(&id, 0, "other")?;
    it.set_faults(|_| {})?;
    // The host retries for 30 seconds before it gives a copy up.
    let failed = it
        .until_within(2 * TIMEOUT, "db", "its end", |vm, _| !vm.phase.is_active())
        .await?;
    assert_eq!(condition(&failed), Some("source_changed"), "{failed:?}");
    assert!(it.vcenter.is_on(&id)?);
    it.cleaned_up(&id, &[]).await?;

    it.start_writer(&id)?;
    it.vcenter.create_snapshot(&id, "backup")?;
    it.write_mib(&id, 4)?;
    it.set_faults(|faults| faults.stall_after_bytes = STALL_BYTES)?;
    it.retry_plan(json!({})).await?;
    it.stalled("db").await?;
    it.vcenter.remove_snapshot(&id, "backup")?;
    it.set_faults(|_| {})?;
    it.cut_over(json!({})).await?;
    it.imported("db", &id).await?;
    it.cleaned_up(&id, &[]).await
}

#[tokio::test]
async fn a_missed_cancelled_or_disturbed_cutover_keeps_the_copy() -> Result<()> {
    let Some(it) = Fixture::start(1).await? else {
        return Ok(());
    };
    let id = it.add_busy_vm("db", &[NFS], 6)?;
    it.set_faults(|faults| faults.stall_after_bytes = STALL_BYTES)?;
    it.start_warm(json!({})).await?;
    let vm = it.stalled("db").await?.vm;
    it.cut_over(json!({"window_seconds": 1})).await?;
    assert_eq!(cutover_error(&it).await?, "cutover_missed");
    it.alerts(&["import_cutover_failed"]).await?;
    it.set_faults(|_| {})?;
    it.ready("db").await?;

    it.hold_shutdown("db").await?;
    it.stall_final_pass("db", &id).await?;
    let all = Default::default();
    it.api.import_plan_cutover_cancel("move", &all).await?;
    assert_eq!(cutover_error(&it).await?, "cutover_cancelled");
    assert!(it.vcenter.is_on(&id)?);
    it.start_writer(&id)?;

    // The source runs and writes for a moment after its final snapshot.
    it.hold_shutdown("db").await?;
    it.stall_final_pass("db", &id).await?;
    it.set_faults(|faults| faults.outage = true)?;
    it.vcenter.set_power(&id, true)?;
    it.write_mib(&id, 4)?;
    it.vcenter.set_power(&id, false)?;
    it.set_faults(|_| {})?;
    assert_eq!(cutover_error(&it).await?, "source_written");
    assert!(it.vcenter.is_on(&id)?);

    it.cut_over(json!({})).await?;
    it.imported("db", &id).await?;
    assert_eq!(Some(it.api.vm_get("db").await?.id), vm);
    assert!(it.vcenter.stats()?.snapshots_max <= 3);
    it.cleaned_up(&id, &[]).await
}

async fn cutover_error(it: &Fixture) -> Result<String> {
    let vm = it
        .until("db", "a failed cutover", |vm, _| {
            vm.cutover_error.is_some() || vm.phase == Done
        })
        .await?;
    Ok(vm
        .cutover_error
        .context("the cutover succeeded")?
        .code
        .to_string())
}
