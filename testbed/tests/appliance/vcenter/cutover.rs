//! Instant cutovers of real guests.
//!
//! The background copy is limited to 1 MiB/s, so the size of a VM's disks in MiB is about the
//! number of seconds that its guest has before the copy ends.

use anyhow::{Context, Result, ensure};
use api::FaultCode;
use api::import_plans::ImportPhase;
use api::vms::{DiskBus, NicModel, VmPhase};
use hostd_vsphere::simulator::{Faults, NETWORK, NicSpec, VmSpec};
use serde_json::json;
use testbed::expect::eventually;
use testbed::{mbr_debian, vmware_debian};

use super::disks::{self, MIB, pattern};
use super::fixture::{Fixture, POOL, SOON};
use super::guest::{Guest, TAIL};
use crate::steps::reply;

/// The second disk of the Debian guest. Device names depend on the order of probing.
const DEBIAN_DISK: &str = "/dev/$(ls /sys/class/scsi_device/0:0:1:0/device/block)";
const BOOT_ID: &str = "cat /proc/sys/kernel/random/boot_id";

/// Cuts the running source VM `name` over, and waits until our VM has been created.
async fn cut_over(it: &mut Fixture<'_>, name: &str, id: &str, pool: Option<&str>) -> Result<()> {
    let settings = json!({
        "mode": "instant", "bandwidth_mib_per_second": 1,
        "mappings": {"network": "lan", "pool": pool},
    });
    it.create_plan(name, settings).await?;
    it.start_plan().await?;
    it.is_copying(name, "after the cutover").await?;
    ensure!(!it.vcenter.is_on(id)?, "the source still runs");
    Ok(())
}

/// The Debian with only VMware's drivers boots during its copy, and its host loses power.
pub async fn debian(it: &mut Fixture<'_>) -> Result<()> {
    let (name, ready, work) = ("debian", vmware_debian::READY, it.work("debian")?);
    let [image, _] = vmware_debian::disks(&work)?;
    let system = disks::extended(&image, 20, 72 * MIB)?;
    let (mut written, untouched) = (pattern(21, 150 * TAIL), pattern(22, 160 * MIB));
    let id = it.vcenter.create_vm(&VmSpec {
        powered_on: true,
        memory_mib: 192,
        disks: vec![
            it.flat_disk("debian-0", &system)?,
            it.flat_disk("debian-1", &written)?,
            it.flat_disk("debian-2", &untouched)?,
        ],
        nics: vec![NicSpec::vmxnet3(vmware_debian::MAC, NETWORK)],
        ..VmSpec::new(name)
    })?;
    let files = it.source_files(&[name])?;
    cut_over(it, name, &id, None).await?;
    let vm = it.api.vm_get(name).await?;
    let buses: Vec<_> = vm.disks.iter().map(|disk| disk.bus).collect();
    let models: Vec<_> = vm.nics.iter().map(|nic| nic.model).collect();
    ensure!(buses == [DiskBus::Pvscsi; 3], "{vm:?}");
    ensure!(models == [NicModel::Vmxnet3], "{vm:?}");

    let mut guest = Guest::booted(&it.api, name, ready, DEBIAN_DISK).await?;
    it.is_copying(name, "after the guest's boot").await?;
    let address = "cat /sys/class/net/e*/address";
    guest.expect(address, vmware_debian::MAC).await?;
    let boot_id = guest.run(BOOT_ID).await?;
    guest.run("echo synced >/note && sync").await?;
    let before = it.is_copying(name, "before the guest's writes").await?;
    let volume = it.volume(name, 1).await?;
    ensure!(volume.copy.is_some(), "the data disk is already complete");
    // Nothing flushes the disks between the guest's last write and the power cut.
    guest.write_tail(&mut written).await?;
    it.say("cutting the host's power");
    it.power_cycle().await?;

    let after = it.is_copying(name, "after the host's boot").await?;
    eventually("the copy continues", SOON, async || {
        let entry = it.entry(name).await?;
        ensure!(entry.progress.copied_bytes > before.max(after), "{entry:?}");
        Ok(Some(()))
    })
    .await?;
    let mut guest = Guest::booted(&it.api, name, ready, DEBIAN_DISK).await?;
    ensure!(guest.run(BOOT_ID).await? != boot_id, "the same boot");
    guest.expect("cat /note", "synced").await?;
    guest.check_tail(&written).await?;
    let progress = it.entry(name).await?.progress;
    it.say(&format!("the guest has its synced data: {progress:?}"));

    it.finish(name).await?;
    // A complete copy needs no source.
    it.vcenter.set_faults(&outage_fault())?;
    guest.check(&written, written.len() - 2 * TAIL, MIB).await?;
    guest.stop(&it.api).await?;
    it.vcenter.set_faults(&Faults::default())?;
    it.compare(name, 1, &written).await?;
    it.compare(name, 2, &untouched).await?;
    let found = it.read_disk(name, 0).await?;
    disks::compare_boot_disk(found, &system, &work).context("the system disk")?;
    ensure!(it.source_files(&[name])? == files, "the source has changed");
    ensure!(!it.vcenter.is_on(&id)?, "the source runs");
    Ok(())
}

fn outage_fault() -> Faults {
    Faults {
        outage: true,
        ..Faults::default()
    }
}

/// Creates a running source VM of the small BIOS guest. Returns its ID and its disk's content.
fn add_small_vm(it: &Fixture<'_>, name: &str, length: usize) -> Result<(String, Vec<u8>)> {
    let image = mbr_debian::disk(&it.work(name)?)?;
    let content = disks::extended(&image, 30, length)?;
    let id = it.vcenter.create_vm(&VmSpec {
        powered_on: true,
        memory_mib: 192,
        controller: "sata".to_owned(),
        disks: vec![it.flat_disk(name, &content)?],
        ..VmSpec::new(name)
    })?;
    Ok((id, content))
}

async fn small_guest(it: &Fixture<'_>, name: &str) -> Result<Guest> {
    let guest = Guest::booted(&it.api, name, mbr_debian::READY, "/dev/sda").await?;
    it.is_copying(name, "after the guest's boot").await?;
    Ok(guest)
}

/// The guest reads missing blocks while the source is down. Then the import is rolled back.
pub async fn outage(it: &mut Fixture<'_>) -> Result<()> {
    let name = "outage";
    let (id, content) = add_small_vm(it, name, 256 * TAIL)?;
    let files = it.source_files(&[name])?;
    cut_over(it, name, &id, None).await?;
    let mut guest = small_guest(it, name).await?;
    let (vm, boot_id) = (guest.vm, guest.run(BOOT_ID).await?);
    // This also loads the programs of the next read, so that only its data is missing.
    guest.check(&content, content.len() - 2 * TAIL, MIB).await?;

    it.vcenter.set_faults(&outage_fault())?;
    let pause = eventually("the VM pauses", SOON, async || {
        let condition = reply(it.api.vm_get(vm)).await?.condition;
        Ok(condition.filter(|condition| condition.code == FaultCode::DiskFails))
    });
    let mut read = Box::pin(guest.check_tail(&content));
    let pause = tokio::select! {
        result = &mut read => anyhow::bail!("the read ended without its source: {result:?}"),
        pause = pause => pause?,
    };
    it.say(&format!("paused: {pause:?}"));
    it.vcenter.set_faults(&Faults::default())?;
    read.await?;
    eventually("the VM's condition is cleared", SOON, async || {
        let condition = reply(it.api.vm_get(vm)).await?.condition;
        ensure!(condition.is_none(), "{condition:?}");
        Ok(Some(()))
    })
    .await?;
    guest.expect(BOOT_ID, &boot_id).await?;
    guest.has_no_disk_errors().await?;
    it.is_copying(name, "after the guest has resumed").await?;

    it.roll_back(json!({})).await?;
    eventually("the source is powered on", SOON, async || {
        Ok(it.vcenter.is_on(&id)?.then_some(()))
    })
    .await?;
    let phase = it.api.vm_get(vm).await?.phase;
    ensure!(phase == VmPhase::Stopped, "{phase:?} beside its source");
    it.reach(name, ImportPhase::RolledBack, SOON).await?;
    // The snapshot stays while the incomplete VM exists.
    it.roll_back(json!({"vms": [name], "delete_vms": true}))
        .await?;
    it.reach(name, ImportPhase::RolledBack, SOON).await?;
    it.cleaned_up(name).await?;
    ensure!(it.source_files(&[name])? == files, "the source has changed");
    Ok(())
}

/// The guest boots from an NFS pool and writes there during its copy.
pub async fn nfs_pool(it: &mut Fixture<'_>) -> Result<()> {
    let name = "pooled";
    it.add_pool().await?;
    let (id, mut content) = add_small_vm(it, name, 150 * TAIL)?;
    let files = it.source_files(&[name])?;
    cut_over(it, name, &id, Some(POOL)).await?;
    let volume = it.volume(name, 0).await?;
    ensure!(volume.pool.is_some(), "not in the pool: {volume:?}");
    let mut guest = small_guest(it, name).await?;
    guest.write_tail(&mut content).await?;
    it.is_copying(name, "after the guest's writes").await?;
    it.finish(name).await?;
    guest.check_tail(&content).await?;
    guest.stop(&it.api).await?;
    let found = it.read_disk(name, 0).await?;
    disks::compare_boot_disk(found, &content, &it.work(name)?)?;
    ensure!(it.source_files(&[name])? == files, "the source has changed");
    Ok(())
}
