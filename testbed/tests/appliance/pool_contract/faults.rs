//! The fault contract of all pools: when storage fills up, is unreachable or restarts, a guest
//! continues with its data or gets an error. It never reads wrong data.

use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use api::FaultCode;
use api::pools::{PoolFeature, PoolPhase};
use api::vms::{VmExit, VmIntent, VmPhase};
use testbed::block_servers::BlockServer;
use testbed::expect::{eventually, secs};
use testbed::lab::{BOOT, Lab, lab_test_within};
use testbed::nfs;
use testbed::verifier::Verifier;
use tokio::time::sleep;

use super::Host;

const LIMIT: Duration = secs(1800);
/// Longer than the 180 seconds for which Linux retries a SCSI command by default.
const OUTAGE: Duration = secs(240);

/// A guest that checks everything that it has written and flushed.
///
/// It writes a region without a flush, and then rewrites its start every two seconds, which
/// collects any error that the host has deferred. It starts over after any error.
pub struct Writer<'a> {
    host: &'a Host,
    guest: Verifier,
    /// The number of flushed regions.
    flushed: u64,
    /// The guest's count of I/O errors at the last flush.
    errors: u64,
}

/// About 4 MiB. Neighbouring regions share a qcow2 cluster.
fn region(number: u64) -> Range<u64> {
    let start = |number: u64| (46 + 60 * number) * 136;
    start(number)..start(number + 1)
}

impl<'a> Writer<'a> {
    /// Uses a running guest. The first region lies between 3 and 8 MiB of its first disk.
    pub fn in_guest(host: &'a Host, guest: Verifier) -> Self {
        Self {
            host,
            guest,
            flushed: 0,
            errors: 0,
        }
    }

    /// Starts a VM and writes one region before a snapshot and one after it.
    pub async fn start(host: &'a Host, pool: Option<&str>) -> Result<Self> {
        let place = pool.map(|it| format!("--pool {it}")).unwrap_or_default();
        host.ok(&format!(
            "volume create data --size 64M --from-image seed {place}"
        ))?;
        host.create_vm("data").await?;
        let mut writer = Self::in_guest(host, host.start_vm().await?);
        writer.write().await?;
        let unsupported = match pool {
            Some(pool) => host.api.pool_get(pool).await?.unsupported,
            None => Vec::new(),
        };
        if !unsupported.contains(&PoolFeature::Snapshots) {
            host.ok("vm snapshot create web first")?;
            writer.write().await?;
        }
        Ok(writer)
    }

    /// Starts writing the next region.
    async fn begin(&mut self) -> Result<()> {
        let number = self.flushed;
        (self.guest.hold(0, region(number), number + 1, secs(2))).await
    }

    /// Flushes the region, verifies all regions and returns the number of I/O errors.
    async fn finish(&mut self) -> Result<u64> {
        let errors = self.guest.release().await? - self.errors;
        println!("region {} is flushed after {errors} errors", self.flushed);
        self.errors += errors;
        self.flushed += 1;
        self.verify().await?;
        Ok(errors)
    }

    pub async fn finish_without_errors(&mut self) -> Result<()> {
        ensure!(self.finish().await? == 0, "the guest saw I/O errors");
        Ok(())
    }

    async fn write(&mut self) -> Result<()> {
        self.begin().await?;
        self.finish_without_errors().await
    }

    async fn verify(&mut self) -> Result<()> {
        for number in 0..self.flushed {
            self.guest.expect(0, region(number), number + 1).await?;
        }
        Ok(())
    }

    /// Waits for the VM to pause for lack of space, for longer than dirty pages stay in a cache.
    async fn pauses(&self) -> Result<()> {
        eventually("the guest is paused", secs(75), async || {
            let condition = self.host.api.vm_get("web").await?.condition;
            Ok(condition
                .filter(|it| it.code == FaultCode::NoRoom)
                .map(drop))
        })
        .await
    }

    /// Writes to full storage, which must pause the guest until `free` has been called.
    pub async fn survives_pause(&mut self, free: impl FnOnce() -> Result<()>) -> Result<()> {
        self.begin().await?;
        let paused = self.pauses().await;
        free()?;
        self.finish_without_errors().await?;
        paused
    }

    /// Writes to storage that accepts nothing for this long.
    pub async fn is_blocked_for(&mut self, duration: Duration) -> Result<()> {
        self.begin().await?;
        sleep(duration).await;
        let is_written = self.guest.status().await?.is_held;
        ensure!(!is_written, "the fault had no effect");
        Ok(())
    }

    /// Verifies the data in a new VM process, which cannot use a cache of the old one.
    pub async fn restart(&mut self) -> Result<()> {
        if self.host.api.vm_get("web").await?.intent != VmIntent::Stopped {
            self.host.kill_vm().await?;
        }
        (self.guest, self.errors) = (self.host.start_vm().await?, 0);
        self.verify().await
    }

    /// Restarts the server of a host's own storage while the guest has unflushed writes.
    async fn survives_power_loss(&mut self, lab: &mut Lab, pool: Option<&str>) -> Result<()> {
        self.begin().await?;
        self.guest.wait_until(|status| status.is_held).await?;
        let appliance = lab.appliance()?;
        appliance.machine.cut_power()?;
        appliance.switch_on()?;
        appliance.ready(BOOT).await?;
        if let Some(pool) = pool {
            is_ready(self.host, pool).await?;
        }
        eventually("the VM starts", secs(240), async || {
            if self.host.api.vm_get("web").await?.intent != VmIntent::Stopped {
                self.host.kill_vm().await?;
            }
            self.guest = self.host.start_vm().await?;
            Ok(Some(()))
        })
        .await?;
        self.verify().await
    }

    /// Hangs the server under the writing guest, and then restarts it.
    async fn survives_outage(&mut self, server: &mut BlockServer, pool: &str) -> Result<()> {
        server.freeze(true)?;
        self.is_blocked_for(OUTAGE).await?;
        server.restart()?;
        self.finish_without_errors().await?;
        is_ready(self.host, pool).await
    }
}

async fn is_ready(host: &Host, pool: &str) -> Result<()> {
    eventually("the pool is ready", secs(240), async || {
        Ok((host.api.pool_get(pool).await?.phase == PoolPhase::Ready).then_some(()))
    })
    .await
}

/// A file system of 256 MiB for a server's data, mounted until it is dropped. Needs root.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(lab: &Lab, directory: &str) -> Result<Self> {
        let disk = Self(lab.file(directory));
        fs::create_dir_all(&disk.0)?;
        let script = r#"mke2fs -q -t ext4 -b 4096 -m 0 "$1" 256M && mount -o loop "$1" "$2""#;
        shell(script, &[&lab.file("server-disk.raw"), &disk.0])?;
        Ok(disk)
    }

    /// Leaves 1 MiB free.
    fn fill(&self) -> Result<()> {
        let script =
            r#"sync -f "$1"; fallocate -l $(($(stat -fc %a "$1") * 4 - 1024))K "$1/ballast""#;
        shell(script, &[&self.0])
    }

    fn free(&self) -> Result<()> {
        shell(r#"rm "$1/ballast" && sync -f "$1""#, &[&self.0])
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        if let Err(error) = shell(r#"umount --lazy "$1""#, &[&self.0]) {
            println!("{error}");
        }
    }
}

fn shell(script: &str, paths: &[&Path]) -> Result<()> {
    let status = Command::new("sh")
        .args(["-c", script, "sh"])
        .args(paths)
        .status()?;
    ensure!(status.success(), "`{script}` ended with {status}");
    Ok(())
}

#[test]
#[ignore = "on request: `make testbed ONLY=pool_contract::faults`"]
fn local_storage_fills_up_and_loses_power() -> Result<()> {
    lab_test_within("faults_local", LIMIT, async |lab| {
        let host = Host::boot(lab, &[]).await?;
        let mut writer = Writer::start(&host, None).await?;
        let (agent, filler) = (lab.appliance()?.agent()?, "/data/lab-filler");
        agent.fill(filler, 1)?;
        writer.survives_pause(|| agent.remove(filler)).await?;
        writer.survives_power_loss(lab, None).await
    })
}

#[test]
#[ignore = "on request: `make testbed ONLY=pool_contract::faults`"]
fn lvm_fills_up_and_loses_power() -> Result<()> {
    lab_test_within("faults_lvm", LIMIT, async |lab| {
        let disk = lab.file("disk");
        fs::File::create(&disk)?.set_len(128 << 20)?;
        let host = Host::boot(lab, &[disk]).await?;
        host.ok(&format!(
            "pool create thin --lvm {} --disk lab-disk-1",
            host.name
        ))?;
        let mut writer = Writer::start(&host, Some("thin")).await?;
        let status = eventually("the pool is measured", secs(90), async || {
            Ok(host.api.pool_get("thin").await?.status)
        });
        // Two regions are written, so less than a third one fits.
        let (mib, ballast) = (
            (status.await?.total_bytes >> 20) - 11,
            lab.file("ballast.raw"),
        );
        fs::write(&ballast, vec![1; usize::try_from(mib << 20)?])?;
        host.ok(&format!(
            "image upload {} --name ballast",
            ballast.display()
        ))?;
        host.ok(&format!(
            "volume create ballast --size {mib}M --from-image ballast --pool thin"
        ))?;
        writer
            .survives_pause(|| host.ok("volume delete ballast --purge").map(drop))
            .await?;
        writer.survives_power_loss(lab, Some("thin")).await
    })
}

#[test]
#[ignore = "on request: `make testbed ONLY=pool_contract::faults`"]
fn nfs_fills_up_hangs_and_restarts() -> Result<()> {
    lab_test_within("faults_nfs", LIMIT, async |lab| {
        let disk = SmallDisk::mount(lab, "nfs/export")?;
        let host = Host::boot(lab, &[]).await?;
        nfs::make_pool(&host.api, "nas").await?;
        let mut writer = Writer::start(&host, Some("nas")).await?;
        disk.fill()?;
        writer.survives_pause(|| disk.free()).await?;

        // A new process opens the chain from its files, where the snapshot extended an open one.
        host.api.vm_renew("web").await?;
        writer.guest = Verifier::open(&host.api, "web").await?;
        disk.fill()?;
        writer.survives_pause(|| disk.free()).await?;

        let server = lab.nfs_server()?;
        server.freeze(true)?;
        writer.is_blocked_for(OUTAGE).await?;
        server.cut_power()?;
        server.switch_on()?;
        if let Err(error) = writer.finish_without_errors().await {
            // A busy host can miss the lab's short grace period. Its VM then restarts.
            let restarted = eventually("the VM has lost its locks", secs(90), async || {
                let vm = host.api.vm_get("web").await?;
                let expired = matches!(&vm.last_exit, Some(VmExit::VmmError { message }) if message.contains("locks expired"));
                Ok((expired && vm.phase == VmPhase::Running).then_some(()))
            });
            restarted.await.context(error)?;
            println!("the VM was restarted because its locks had expired");
        }
        is_ready(&host, "nas").await?;
        writer.restart().await
    })
}

#[test]
#[ignore = "on request: `make testbed ONLY=pool_contract::faults`"]
fn ceph_fills_up_hangs_and_restarts() -> Result<()> {
    lab_test_within("faults_ceph", LIMIT, async |lab| {
        let mut server = BlockServer::ceph(lab).await?;
        let host = Host::boot(lab, &[]).await?;
        host.ok(&format!("pool create rbd {}", server.options()))?;
        let mut writer = Writer::start(&host, Some("rbd")).await?;
        server.run(
            "ceph osd pool set-quota vms max_bytes 1
            timeout 90 sh -c 'until ceph osd pool ls detail | grep full_quota; do sleep 2; done'",
        )?;
        writer.is_blocked_for(secs(20)).await?;
        server.run("ceph osd pool set-quota vms max_bytes 0")?;
        writer.finish_without_errors().await?;
        writer.survives_outage(&mut server, "rbd").await?;

        // A revert zeroes all regions but the first.
        host.kill_vm().await?;
        host.ok("vm snapshot revert web first")?;
        writer.flushed = 1;
        writer.restart().await?;
        let later = region(1).start..region(3).end;
        writer.guest.expect(0, later, 0).await
    })
}

/// Waits until LUN 2 is listed or not, and returns its WWID.
async fn second_lun(host: &Host, listed: bool) -> Result<Option<String>> {
    eventually("the list of LUNs is current", secs(120), async || {
        let status = host
            .api
            .pool_get("san")
            .await?
            .status
            .context("no status")?;
        let lun = status.luns.into_iter().find(|it| it.number == 2);
        Ok((lun.is_some() == listed).then(|| lun.map(|it| it.wwid)))
    })
    .await
}

#[test]
#[ignore = "on request: `make testbed ONLY=pool_contract::faults`"]
fn iscsi_fills_up_hangs_restarts_and_reuses_a_lun_number() -> Result<()> {
    lab_test_within("faults_iscsi", LIMIT, async |lab| {
        let disk = SmallDisk::mount(lab, "tgtd")?;
        let mut server = BlockServer::iscsi(lab).await?;
        let host = Host::boot(lab, &[]).await?;
        host.ok(&format!("pool create san {}", server.options()))?;
        let old = second_lun(&host, true).await?;
        let mut writer = Writer::start(&host, Some("san")).await?;

        // tgt reports a full file system as a medium error, which the guest must see.
        disk.fill()?;
        writer.is_blocked_for(secs(15)).await?;
        disk.free()?;
        ensure!(writer.finish().await? > 0, "the guest saw no error");

        writer.survives_outage(&mut server, "san").await?;
        eventually("the reservation is restored", secs(120), async || {
            let mut log = host.api.system_logs(None).await?.items.into_iter();
            Ok(log.find(|line| line.message.contains("restored a reservation")))
        })
        .await?;

        server.run("tgtadm -m logicalunit -o delete -t 1 -l 2")?;
        second_lun(&host, false).await?;
        server.run(
            "truncate -s 12M other
            tgtadm -m logicalunit -o new -t 1 -l 2 -b $PWD/other
            tgtadm -m logicalunit -o update -t 1 -l 2 --params scsi_id=other-lun-9",
        )?;
        eventually("the new LUN is listed", secs(120), async || {
            Ok((second_lun(&host, true).await? != old).then_some(()))
        })
        .await?;
        host.ok("volume create new --size 12M --from-image seed --pool san")?;
        ensure!(fs::read(server.file("other"))?.starts_with(b"image"));
        writer.restart().await
    })
}
