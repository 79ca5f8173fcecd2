//! Adding, replacing and reconnecting the disks of LVM pools on one appliance.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use api::pools::PoolPhase;
use serde_json::json;
use testbed::expect::{eventually, secs};
use testbed::lab::{BOOT, Lab, lab_test};

use crate::pool_contract::Host;

/// The sizes of `lab-disk-1` and up.
const DISKS_MIB: [u64; 6] = [160, 160, 224, 224, 128, 128];

async fn await_capacity(host: &Host, pool: &str, mib: u64) -> Result<()> {
    eventually("the pool has grown", secs(60), async || {
        let status = host.api.pool_get(pool).await?.status.context("no status")?;
        ensure!(status.total_bytes == mib << 20, "{status:?}");
        Ok(Some(()))
    })
    .await
}

async fn await_warning(host: &Host, expected: Option<&str>) -> Result<()> {
    let what = format!("the mirror's warning is {expected:?}");
    eventually(&what, secs(180), async || {
        let pool = host.api.pool_get("fast").await?;
        let warning = pool.status.context("no status")?.warning;
        ensure!(warning.as_deref() == expected, "{warning:?}");
        Ok((pool.phase == PoolPhase::Ready).then_some(()))
    })
    .await
}

/// Cuts the power, and boots with `lab-disk-{number}` missing. Returns the disk's contents.
async fn boot_without(lab: &mut Lab, host: &Host, number: usize) -> Result<Vec<u8>> {
    let disk = lab.file(&format!("disk-{number}"));
    let appliance = lab.appliance()?;
    appliance.machine.cut_power()?;
    let contents = fs::read(&disk)?;
    File::create(&disk)?;
    appliance.switch_on()?;
    appliance.ready(BOOT).await?;
    let warning = format!("disk `lab-disk-{number}` is missing");
    await_warning(host, Some(&warning)).await?;
    Ok(contents)
}

fn check_data(host: &Host, original: &Path) -> Result<()> {
    let copy = original.with_file_name("copy.raw");
    host.ok(&format!("volume export data {}", copy.display()))?;
    ensure!(fs::read(&copy)? == fs::read(original)?, "the data differs");
    Ok(fs::remove_file(copy)?)
}

#[test]
#[ignore = "on request: `make testbed ONLY=lvm_disks`"]
fn disks_are_added_replaced_and_reconnected() -> Result<()> {
    lab_test("lvm-disks", async |lab| {
        let mut disks = Vec::new();
        for (number, mib) in (1..).zip(DISKS_MIB) {
            let disk = lab.file(&format!("disk-{number}"));
            File::create(&disk)?.set_len(mib << 20)?;
            disks.push(disk);
        }
        let third = File::options().write(true).open(&disks[2])?;
        third.write_all_at(b"XFSB", 0)?;
        let original = lab.file("pattern.raw");
        let words = (0..1_u32 << 20).flat_map(u32::to_be_bytes);
        fs::write(&original, words.collect::<Vec<_>>())?;

        let host = Host::boot(lab, &disks).await?;
        let lvm = format!("--lvm {} --disk", host.name);
        host.ok(&format!(
            "pool create fast {lvm} lab-disk-1,lab-disk-2 --mirror"
        ))?;
        host.ok(&format!(
            "image upload {} --name pattern",
            original.display()
        ))?;
        host.ok("volume create data --size 4M --from-image pattern --pool fast")?;
        host.ok("volume create scratch --size 4M --pool fast")?;

        let replace = "pool replace-disk fast lab-disk-1";
        host.fails(&format!("{replace} lab-disk-5"), "too small")?;
        host.fails(&format!("{replace} lab-disk-3"), "--erase lab-disk-3")?;
        ensure!(fs::read(&disks[2])?.starts_with(b"XFSB"));
        host.ok(&format!(
            "{replace} lab-disk-3 --erase lab-disk-3 --timeout 240"
        ))?;
        ensure!(fs::read(&disks[0])?[..1 << 20].iter().all(|it| *it == 0));

        host.ok(&format!("pool create plain {lvm} lab-disk-5"))?;
        let add = format!("pool add-disk plain {}:lab-disk-6", host.name);
        host.ok(&format!("{add} --timeout 120"))?;
        await_capacity(&host, "plain", 144).await?;

        // Neither original disk is left, so the data comes from the replacement.
        boot_without(lab, &host, 2).await?;
        check_data(&host, &original)?;
        host.fails("volume create more --size 4M --pool fast", "is missing")?;
        let only_copy = "pool replace-disk fast lab-disk-3 lab-disk-4";
        host.fails(only_copy, "no complete copy")?;
        host.ok("pool replace-disk fast lab-disk-2 lab-disk-4 --timeout 240")?;
        await_capacity(&host, "fast", 136).await?;
        await_warning(&host, None).await?;

        // The deletion makes LVM record the disk as missing.
        let contents = boot_without(lab, &host, 3).await?;
        check_data(&host, &original)?;
        host.ok("volume delete scratch --purge")?;
        third.write_all_at(&contents, 0)?;
        let resize = json!({"device": "disk3", "size": contents.len()});
        lab.appliance()?
            .machine
            .qmp()
            .call("block_resize", resize)?;
        await_warning(&host, None).await?;
        host.ok("volume create last --size 4M --pool fast")?;
        check_data(&host, &original)
    })
}
