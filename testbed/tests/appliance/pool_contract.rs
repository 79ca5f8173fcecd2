//! The contract that every pool driver fulfils, checked from inside a guest. An operation that the
//! manual rules out for a kind of pool must be refused.

use std::fs;
use std::ops::Range;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use api::backups::VmBackup;
use api::client::Client;
use api::names::Name;
use api::pools::PoolKind;
use api::vms::VmPhase;
use testbed::cluster::form;
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, phase, start_in_time};
use testbed::lab::{Lab, lab_test};
use testbed::lqx::Lqx;
use testbed::nfs;
use testbed::verifier::{self, MIB, Verifier, pattern, stamp};

use crate::backup::{add_nfs_target, back_up};

mod evacuation;
pub mod faults;
mod figures;
mod manual;
pub mod multipath;

/// The sectors that the image `seed` fills, with the stamp of "image".
pub const HEAD: Range<u64> = 0..8;

/// The last MiB of a disk that has grown.
const GROWN_END: Range<u64> = 95 * MIB..96 * MIB;

/// One appliance with the verifier's image and the disk image `seed`.
pub struct Host {
    pub api: Client,
    pub lqx: Lqx,
    pub name: String,
    /// See [`nfs::is_version_4_1`].
    nfs_4_1: bool,
}

impl Host {
    pub async fn boot(lab: &mut Lab, disks: &[PathBuf]) -> Result<Self> {
        lab.nfs_server()?;
        let machines = lab.machine_with_disks(disks)?;
        let name = form(lab, machines).await?.remove(0).name;
        Self::first_of(lab, &name).await
    }

    /// Uploads the images to the first host of a cluster that has been formed.
    pub async fn first_of(lab: &mut Lab, name: &Name) -> Result<Self> {
        let first = lab.appliances().first().context("no appliance")?;
        verifier::upload(first, name).await?;
        let api = first.api.clone();
        let lqx = Lqx::find(lab)?;
        lqx.login(lab, 0)?;
        let (raw, image) = (lab.file("seed.raw"), lab.file("seed.qcow2"));
        fs::write(&raw, pattern(HEAD, stamp("image")))?;
        ensure!(
            Command::new("qemu-img")
                .args(["convert", "-O", "qcow2"])
                .args([&raw, &image])
                .status()?
                .success()
        );
        let host = Self {
            api,
            lqx,
            name: name.to_string(),
            nfs_4_1: false,
        };
        host.ok(&format!("image upload {} --name seed", image.display()))?;
        Ok(host)
    }

    pub fn ok(&self, line: &str) -> Result<String> {
        let started = Instant::now();
        let output = self
            .lqx
            .ends(0, &line.split_whitespace().collect::<Vec<_>>().join(" "));
        println!("took {:.1?}", started.elapsed());
        output
    }

    pub fn fails(&self, line: &str, cause: &str) -> Result<()> {
        let error = self.lqx.ends(1, line)?;
        ensure!(error.contains(cause), "`{cause}` is not in: {error}");
        Ok(())
    }

    /// Creates the VM `web` with one disk.
    pub async fn create_vm(&self, volume: &str) -> Result<()> {
        let mut vm = verifier::vm("web")?;
        vm.host = Some(self.name.parse()?);
        self.api.vm_create(&vm).await?;
        self.ok(&format!("vm disk add web {volume}")).map(drop)
    }

    pub async fn start_vm(&self) -> Result<Verifier> {
        // In a cluster, a restored VM may be placed on a host that has yet to copy its image.
        eventually("the VM's host has its image", secs(300), async || {
            let host = self.api.vm_get("web").await?.host;
            let image = self.api.image_get(verifier::IMAGE).await?;
            let has_image = image.host == host || image.copies.contains(&host);
            ensure!(has_image, "{image:?}");
            Ok(Some(()))
        })
        .await?;
        self.ok("vm start web")?;
        Verifier::open(&self.api, "web").await
    }

    /// Starts a VM `web` that boots Linux instead of the verifier.
    pub async fn start_linux(&self) -> Result<GuestConsole> {
        let vm = self.api.vm_get("web").await?.id;
        start_in_time(&self.api, vm).await?;
        let mut guest = GuestConsole::open(&self.api, vm).await?;
        // The disk has no file system, so the guest reports no boot count.
        guest.wait_for("LQX-GUEST-READY", secs(180)).await?;
        Ok(guest)
    }

    pub async fn kill_vm(&self) -> Result<()> {
        self.api
            .task_wait(self.api.vm_kill("web").await?.task, secs(60))
            .await?;
        Ok(())
    }
}

async fn write(guest: &mut Verifier, text: &str) -> Result<()> {
    guest.write(0, HEAD, stamp(text)).await
}

pub async fn expect(guest: &mut Verifier, disk: u64, text: &str) -> Result<()> {
    guest.expect(disk, HEAD, stamp(text)).await
}

/// Takes a full and an incremental backup of the running guest, and returns the second.
async fn back_up_twice(host: &Host, guest: &mut Verifier) -> Result<VmBackup> {
    if host.api.backup_target_list().await?.items.is_empty() {
        add_nfs_target(&host.api).await?;
    }
    write(guest, "full").await?;
    back_up(&host.api, "nas").await?;
    write(guest, "incremental").await?;
    let backup = back_up(&host.api, "nas").await?;
    let stats = backup.stats.context("no statistics")?;
    ensure!(
        stats.incremental && stats.read_bytes <= 4 << 20,
        "{stats:?}"
    );
    Ok(backup)
}

pub async fn delete_vm_and_volumes(host: &Host) -> Result<()> {
    host.ok("vm delete web --volumes --purge")?;
    for volume in host.api.volume_list().await?.items {
        host.ok(&format!("volume delete {} --purge", volume.name))?;
    }
    Ok(())
}

/// Waits for the first `count` LUNs of a pool with one LUN per volume. A released LUN is offered
/// again after the next measurement.
async fn luns_are_blank(host: &Host, pool: Option<&str>, count: usize) -> Result<()> {
    let Some(pool) = pool else { return Ok(()) };
    if host.api.pool_get(pool).await?.datastore.is_some() {
        return Ok(());
    }
    eventually("the released LUNs are blank", secs(60), async || {
        let status = host.api.pool_get(pool).await?.status.unwrap_or_default();
        let mut luns = status.luns.iter().take(count);
        Ok(luns.all(|lun| lun.blank).then_some(()))
    })
    .await
}

/// Reverts the running VM to a snapshot from before its disk grew. The new part reads as zeroes.
async fn revert_grown_disk(host: &Host, mut guest: Verifier) -> Result<Verifier> {
    write(&mut guest, "large").await?;
    host.ok("vm snapshot revert web small --no-undo")?;
    let vm = host.api.vm_get("web").await?.id;
    phase(&host.api, vm, VmPhase::Running, secs(180)).await?;
    let mut guest = Verifier::open(&host.api, "web").await?;
    expect(&mut guest, 0, "small").await?;
    guest.expect(0, GROWN_END, 0).await?;
    host.ok("vm snapshot delete web small")?;
    Ok(guest)
}

/// `None` is local storage.
pub async fn check(host: &Host, pool: Option<&str>) -> Result<()> {
    let place = pool
        .map(|pool| format!("--pool {pool}"))
        .unwrap_or_default();
    let kind = match pool {
        Some(pool) => Some(host.api.pool_get(pool).await?.kind),
        None => None,
    };
    let promises = |operation: &str| manual::promises(kind.as_ref(), operation);
    if !promises("Create a linked clone")? {
        let create = format!("volume create linked --size 64M --from-image seed --linked {place}");
        host.fails(&create, "does not support linked clones")?;
    }
    host.ok(&format!(
        "volume create data --size 64M --from-image seed {place}"
    ))?;
    host.ok(&format!("volume create empty --size 8M {place}"))?;
    host.create_vm("data").await?;
    host.ok("vm disk add web empty")?;
    let mut guest = host.start_vm().await?;
    expect(&mut guest, 0, "image").await?;
    guest.expect(1, 0..8 * MIB, 0).await?;
    write(&mut guest, "first").await?;

    if !promises("Take a snapshot")? {
        host.fails("vm snapshot create web first", "does not support snapshots")?;
    } else {
        host.ok("vm snapshot create web first")?;
        if !promises("Move a volume out with snapshots")? {
            host.fails("volume move data --local", "volumes that have snapshots")?;
        }
        write(&mut guest, "second").await?;
        host.ok("vm clone web copy --snapshot first")?;
        host.ok("vm delete copy --purge")?;
        host.kill_vm().await?;
        host.ok("vm snapshot revert web first --no-undo")?;
        host.ok("vm disk add web copy-disk0")?;
        guest = host.start_vm().await?;
        expect(&mut guest, 0, "first").await?;
        write(&mut guest, "third").await?;
        host.ok("vm snapshot delete web first")?;
        expect(&mut guest, 0, "third").await?;
        expect(&mut guest, 2, "first").await?;
    }

    if pool.is_some() {
        ensure!(promises("Move a volume out")? && promises("Move a volume in")?);
        write(&mut guest, "moved").await?;
        // On three hosts, this ends the VM's high availability.
        host.ok("volume move data --local --accept-risk")?;
        expect(&mut guest, 0, "moved").await?;
        write(&mut guest, "back").await?;
        luns_are_blank(host, pool, 1).await?;
        host.ok(&format!("volume move data {place}"))?;
        expect(&mut guest, 0, "back").await?;
    }

    if !host.nfs_4_1 {
        guest.discard(0, 0..8 * MIB).await?;
        expect(&mut guest, 0, "").await?;
    }
    if !promises("Grow a volume")? {
        host.fails("volume resize data --size 96M", "grow the LUN")?;
    } else {
        // For files, the test `vm_operations` grows a disk that has snapshots.
        let is_block = match pool {
            Some(pool) => !matches!(host.api.pool_get(pool).await?.kind, PoolKind::Nfs { .. }),
            None => false,
        };
        if is_block {
            write(&mut guest, "small").await?;
            host.ok("vm snapshot create web small")?;
        }
        host.ok("volume resize data --size 96M")?;
        eventually("the guest sees the new size", secs(60), async || {
            Ok((guest.size(0).await? == GROWN_END.end).then_some(()))
        })
        .await?;
        guest.write(0, GROWN_END, stamp("grown")).await?;
        guest.expect(0, GROWN_END, stamp("grown")).await?;
        if is_block {
            guest = revert_grown_disk(host, guest).await?;
        }
    }

    eventually("the capacity is known", secs(60), async || {
        let mut all = host.api.capacity_list().await?.items.into_iter();
        Ok(all.find(|it| {
            it.name.as_str() == pool.unwrap_or(&host.name)
                && it.total_bytes >= it.free_bytes.max(32 << 20)
        }))
    })
    .await?;
    let backup = back_up_twice(host, &mut guest).await?;
    host.kill_vm().await?;
    if !promises("Clone a VM into the pool")? {
        host.fails("vm clone web copy", "does not support clones")?;
    }
    delete_vm_and_volumes(host).await?;

    luns_are_blank(host, pool, 2).await?;
    host.ok(&format!("backup restore {} --name web {place}", backup.id))?;
    expect(&mut host.start_vm().await?, 0, "incremental").await?;
    host.kill_vm().await?;
    delete_vm_and_volumes(host).await
}

#[test]
fn files_pass_the_contract() -> Result<()> {
    lab_test("files_pass_the_contract", async |lab| {
        let export = lab.nfs_server()?.export();
        let mut host = Host::boot(lab, &[]).await?;
        check(&host, None).await?;
        nfs::make_pool(&host.api, "nas").await?;
        host.nfs_4_1 = nfs::is_version_4_1(lab.appliance()?)?;
        check(&host, Some("nas")).await?;
        ensure!(fs::read_dir(export.join("volumes"))?.count() == 0);
        Ok(())
    })
}
