//! A guest that runs on an incomplete copy keeps its writes, whatever happens to its source VM.

use std::fs;

use anyhow::{Result, ensure};
use api::import_plans::ImportPhase::{Done, Failed, RolledBack};
use hostd_vsphere::simulator::CallFault;
use serde_json::{Value, json};

use super::fixture::{Fixture, MIB, NFS, VMFS};

/// Also the number of seconds for which a copy stays incomplete.
const DISK_MIB: usize = 64;

fn settings() -> Value {
    json!({"mode": "instant", "shut_down_sources": true, "bandwidth_mib_per_second": 1})
}

/// Cuts the VM `web` over, and lets its guest write. Returns the source's ID and our content.
async fn start_guest(it: &Fixture, datastore: &str) -> Result<(String, Vec<u8>)> {
    let id = it.add_busy_vm("web", &[datastore], DISK_MIB)?;
    it.create_plan(settings()).await?;
    let listings = it.vcenter.stats()?.listings;
    it.start_all().await?;
    it.running("web").await?;
    assert_eq!(it.vcenter.snapshots(&id)?.len(), 1);
    let mut disk = fs::read(it.vcenter.reference(&id, 0)?)?;
    write(it, &mut disk, 63).await?;
    assert_eq!(it.vcenter.stats()?.listings, listings);
    Ok((id, disk))
}

/// Writes one sector as the guest, which fetches the rest of a missing block.
async fn write(it: &Fixture, disk: &mut [u8], mib: usize) -> Result<()> {
    let (vm, offset) = (it.api.vm_list().await?.items.remove(0), mib * MIB + 512);
    assert!(vm.needs_source, "{vm:?}");
    let guest = it.cluster.hosts[0].launcher()?;
    guest.write(vm.id, vm.disks[0].volume, offset as u64, &[9; 512])?;
    disk[offset..][..512].fill(9);
    Ok(())
}

async fn finish(it: &Fixture, id: &str, disk: &[u8]) -> Result<()> {
    it.lift_limit().await?;
    it.reach("web", Done, None).await?;
    it.compare(0, "web", &[disk]).await?;
    assert!(!it.api.vm_get("web").await?.needs_source);
    it.cleaned_up(id, &[]).await?;
    it.alerts(&[]).await
}

#[tokio::test]
async fn a_guest_survives_a_power_on_of_its_source() -> Result<()> {
    for datastore in [VMFS, NFS] {
        let Some(it) = Fixture::start(1).await? else {
            return Ok(());
        };
        let (id, disk) = start_guest(&it, datastore).await?;
        it.vcenter.set_power(&id, true)?;
        it.vcenter.write_random(&id, 0, 60 << 20, 4 << 20)?;
        it.alerts(&["import_source_running"]).await?;
        if datastore == VMFS {
            it.lift_limit().await?;
            it.eventually(async || {
                let volume = it.api.volume_list().await?.items.remove(0);
                ensure!(volume.condition.is_some(), "the copy has not met the lock");
                Ok(())
            })
            .await?;
            it.vcenter.set_power(&id, false)?;
        }
        finish(&it, &id, &disk).await?;
    }
    Ok(())
}

#[tokio::test]
async fn a_guests_writes_survive_a_rollback() -> Result<()> {
    let Some(it) = Fixture::start(1).await? else {
        return Ok(());
    };
    let (id, disk) = start_guest(&it, NFS).await?;
    it.roll_back(json!({})).await?;
    it.reach("web", RolledBack, None).await?;
    it.vcenter.write_random(&id, 0, 60 << 20, 4 << 20)?;
    it.lift_limit().await?;
    it.cleaned_up(&id, &[]).await?;
    assert!(it.vcenter.is_on(&id)? && !it.api.vm_get("web").await?.needs_source);
    it.compare(0, "web", &[&disk]).await
}

#[tokio::test]
async fn a_guest_survives_a_new_registration_and_a_move_of_its_source() -> Result<()> {
    let Some(mut it) = Fixture::start(1).await? else {
        return Ok(());
    };
    let (id, disk) = start_guest(&it, VMFS).await?;
    it.vcenter.unregister(&id)?;
    it.alerts(&["import_source_unreachable"]).await?;
    let id = it.vcenter.reregister(&id, false)?;
    it.until("web", "its new ID", |vm, _| vm.source_id == id)
        .await?;
    it.alerts(&[]).await?;

    // Only its files identify the VM now, and the new daemon has to open them again.
    it.set_faults(|faults| faults.outage = true)?;
    it.alerts(&["import_source_unreachable"]).await?;
    let id = it.vcenter.reregister(&id, true)?;
    it.vcenter.move_vm(&id, "Retired")?;
    it.vcenter.rename_vm(&id, "web-old")?;
    it.vcenter.rename_datacenter("Old site")?;
    it.restart_host().await?;
    it.set_faults(|_| {})?;
    finish(&it, &id, &disk).await?;

    it.roll_back(json!({})).await?;
    assert_eq!(it.reach("web", RolledBack, None).await?.source_id, id);
    assert!(it.vcenter.is_on(&id)?);
    Ok(())
}

#[tokio::test]
async fn a_guest_survives_a_move_of_its_source_to_another_datastore() -> Result<()> {
    let Some(it) = Fixture::start(1).await? else {
        return Ok(());
    };
    let (id, disk) = start_guest(&it, VMFS).await?;
    it.vcenter.move_disk(&id, 0, NFS)?;
    finish(&it, &id, &disk).await
}

#[tokio::test]
async fn a_guest_reads_from_the_esxi_host_and_notices_no_single_failure() -> Result<()> {
    let Some(it) = Fixture::start(1).await? else {
        return Ok(());
    };
    let (id, mut disk) = start_guest(&it, VMFS).await?;
    let before = it.vcenter.stats()?;
    it.set_faults(|faults| faults.fail_next_files = 1)?;
    write(&it, &mut disk, 55).await?;
    assert!(it.vcenter.stats()?.host_file_requests > before.host_file_requests);
    it.set_faults(|faults| faults.host_outage = true)?;
    write(&it, &mut disk, 47).await?;
    finish(&it, &id, &disk).await?;
    assert_eq!(it.vcenter.stats()?.listings, before.listings);
    Ok(())
}

#[tokio::test]
async fn without_a_snapshot_a_guest_starts_only_if_allowed_and_raises_an_alert() -> Result<()> {
    let Some(it) = Fixture::start(1).await? else {
        return Ok(());
    };
    let id = it.add_busy_vm("web", &[VMFS], DISK_MIB)?;
    let refusal = CallFault::refused("CreateSnapshot_Task", "NoPermission");
    it.set_faults(|faults| faults.calls = vec![refusal])?;
    it.create_plan(settings()).await?;
    it.update_plan(json!({"require_snapshot": true})).await?;
    it.start_all().await?;
    it.reach("web", Failed, Some("source_privilege")).await?;
    assert!(it.vcenter.is_on(&id)?);

    it.update_plan(json!({"require_snapshot": false})).await?;
    it.retry_plan(json!({})).await?;
    it.running("web").await?;
    it.alerts(&["import_source_unprotected"]).await?;
    it.vcenter.set_power(&id, true)?;
    it.reach("web", Failed, Some("source_changed")).await?;
    assert!(it.retry_plan(json!({})).await.is_err(), "needs consent");
    Ok(())
}
