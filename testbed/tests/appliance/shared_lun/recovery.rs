//! The LUNs describe themselves: stock tools read a disk, and another cluster recovers it.

use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use api::pools::LunScan;
use api::volumes::VolumePhase;
use sha2::{Digest, Sha256};
use testbed::expect::secs;
use testbed::lab::{Appliance, BOOT, hexadecimal};
use testbed::verifier::pattern;
use tokio::time::timeout;

use super::fixture::{Fixture, MAIN_LUN, POOL, VM, create_pool, iscsi, poll, settings, wwid};
use super::guest::{self, CHUNK_MIB, DISK_MIB, FIRST_CHUNK_MIB, FORBIDDEN, Guest, STAMP, VOLUME};
use crate::steps::save_logs;

/// Returns a guest that has chunks both below and above a snapshot.
async fn guest_with_snapshot(fixture: &mut Fixture<'_>) -> Result<Guest> {
    let mut guest = fixture.take_guest().await?;
    let api = fixture.api();
    if api.vm_snapshot_list(VM).await?.items.is_empty() {
        guest.write(&api, 1).await?;
        fixture.host.ok(&format!("vm snapshot create {VM} first"))?;
        guest.write(&api, 1).await?;
    }
    Ok(guest)
}

/// Follows the manual with this machine's LVM and `qemu-img`, on copies of the LUNs' files.
pub async fn stock_tools(fixture: &mut Fixture<'_>) -> Result<()> {
    for program in ["/usr/sbin/lvm", "/usr/bin/qemu-img"] {
        ensure!(Path::new(program).exists(), "{program} is not installed");
    }
    let guest = guest_with_snapshot(fixture).await?;
    let mut rescue = fixture.san.rescue(fixture.lab, &fixture.luns)?;
    // The machine has no udev.
    let lvm = "DM_DISABLE_UDEV=1 /usr/sbin/lvm";
    rescue.run(&format!("{lvm} vgchange -ay"))?;
    let list = rescue.run(&format!("{lvm} lvs --noheadings -o lv_path,lv_tags"))?;
    fixture.say(&list);
    let name = format!("lqx.name={VOLUME}");
    let line = list.lines().find(|it| it.contains(&name));
    let line = line.context("no LV has the volume's name")?;
    let path = line.split_whitespace().next().context("no path")?;
    let (_, chain) = line.split_once("lqx.chain=").context("no chain")?;
    let head = chain.split('.').next().context("no head layer")?;

    let (skip, count) = (FIRST_CHUNK_MIB, guest.chunks * CHUNK_MIB);
    let output = rescue.run(&format!(
        "/usr/bin/qemu-img convert -f qcow2 {path}.{head} /tmp/disk; stat -c size=%s /tmp/disk; \
         dd if=/tmp/disk bs=1M skip={skip} count={count} status=none | sha256sum"
    ))?;
    let expected = Sha256::digest(pattern(guest::sectors(0..guest.chunks), STAMP));
    ensure!(
        output.contains(&format!("size={}\n", DISK_MIB << 20)),
        "{output}"
    );
    ensure!(output.contains(&hexadecimal(&expected)), "{output}");
    fixture.guest = Some(guest);
    Ok(())
}

/// A second cluster is refused while the first one runs. It then takes the datastore over, which
/// must fence the first.
pub async fn second_cluster(fixture: &mut Fixture<'_>) -> Result<()> {
    let machine = fixture
        .lab
        .machines_at(1..2, &[])?
        .pop()
        .context("no machine")?;
    let mut guest = guest_with_snapshot(fixture).await?;
    let old = fixture.api();
    let appliance = Appliance::enrol(machine, BOOT).await?;
    let new = fixture.lab.keep(appliance)?.api.clone();
    fixture.say("a second cluster is up");

    let scan = LunScan {
        iscsi: Some(iscsi()),
        ..LunScan::default()
    };
    let host = new.system_get().await?.host.context("no host ID")?;
    let luns = new.host_lun_scan(host, &scan).await?.luns;
    let lun = luns.iter().find(|it| it.wwid == wwid(MAIN_LUN));
    let contents = lun.and_then(|it| it.contents.clone());
    ensure!(
        contents == Some(format!("limiquantix datastore {POOL}")),
        "{luns:?}"
    );

    let mut wanted = settings(&fixture.luns);
    for (attach, cause) in [(false, "limiquantix datastore"), (true, "cluster")] {
        wanted.attach = attach;
        let Err(error) = create_pool(&new, POOL, wanted.clone()).await else {
            bail!("two clusters use the datastore");
        };
        let error = format!("{error:#}");
        fixture.say(&format!("refused: {error}"));
        ensure!(error.contains(cause), "`{cause}` is not in: {error}");
        poll("the refused pool is gone", async || {
            ensure!(new.pool_list().await?.items.is_empty());
            Ok(())
        })
        .await?;
    }
    fixture.check_registrations()?;
    guest.rewrite(&old).await?;

    // The first cluster's guest will try to destroy that chunk, and may be stopped before it can.
    let mut verifier = guest::open(&old).await?;
    wanted.take_over = true;
    create_pool(&new, POOL, wanted).await?;
    let last = guest::sectors(guest.chunks - 1..guest.chunks);
    let sent = timeout(secs(10), verifier.hold(0, last, FORBIDDEN, secs(2))).await;
    fixture.say(&format!("taken over; a write of the old guest: {sent:?}"));

    fixture.change_cluster().await?;
    fixture.all_is_healthy().await?;
    let volume = new.volume_get(VOLUME).await?;
    let is_back = volume.phase == VolumePhase::Ready && volume.size.0 == DISK_MIB;
    ensure!(is_back, "{volume:?}");
    guest::create_vm(fixture, false).await?;
    fixture.host.start_vm().await?;
    guest.has_booted(&new).await?;
    guest.verify(&new, guest.chunks - 1..guest.chunks).await?;
    fixture.say("the recovered volume has every chunk");

    // The first cluster has had time to register again.
    fixture.check_registrations()?;
    let pool = old.pool_get(POOL).await?;
    ensure!(
        pool.condition.is_some(),
        "the first cluster has not noticed: {pool:?}"
    );
    save_logs(fixture.lab).await;
    fixture.lab.cut_power().map(drop)
}
