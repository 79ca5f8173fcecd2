//! An LVM pool on a disk with 4096-byte logical sectors.

use std::fs::File;

use anyhow::{Result, ensure};
use testbed::cluster::{form, upload_guest};
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, demonstration};
use testbed::lab::lab_test;

use crate::pool_contract::Host;

/// The guest sees 512-byte sectors, and its disk starts with the content of `/tmp/model`.
async fn matches_model(guest: &mut GuestConsole) -> Result<()> {
    let size = "cat /sys/block/vda/queue/logical_block_size";
    let size = guest.run(size, secs(60)).await?;
    ensure!(size == "512", "the guest sees sectors of {size} bytes");
    let compare = "dd if=/dev/vda bs=4608 count=24 iflag=direct 2>/dev/null | cmp - /tmp/model";
    guest.run(compare, secs(60)).await.map(drop)
}

async fn sectors_written(guest: &mut GuestConsole) -> Result<usize> {
    let count = "awk '{print $7}' /sys/block/vda/stat";
    Ok(guest.run(count, secs(60)).await?.parse()?)
}

/// Writes the same random sectors to the disk and to the model, with one process per sector.
async fn write_concurrently(guest: &mut GuestConsole, sectors: &str) -> Result<()> {
    let before = sectors_written(guest).await?;
    // BusyBox aligns its buffer for direct I/O only if the block size is at least a page.
    let write = format!(
        "for n in {sectors}; do head -c 512 /dev/urandom >/tmp/s$n; \
         dd if=/tmp/s$n of=/tmp/model seek=$n conv=notrunc status=none; done; \
         (for n in {sectors}; do dd if=/tmp/s$n of=/dev/vda seek=$((n * 512)) bs=4k \
         conv=notrunc oflag=direct,seek_bytes status=none & done; wait)"
    );
    let output = guest.run(&write, secs(120)).await?;
    let written = sectors_written(guest).await? - before;
    let expected = sectors.split(' ').count();
    ensure!(
        written == expected,
        "the guest wrote {written} sectors: {output}"
    );
    Ok(())
}

#[test]
#[ignore = "on request: `make testbed ONLY=large_sectors`"]
fn a_guest_keeps_512_byte_sectors_on_a_disk_with_larger_ones() -> Result<()> {
    lab_test("large-sectors", async |lab| {
        let disks = [("large", 4096), ("small", 512)].map(|(name, size)| (lab.file(name), size));
        for (path, _) in &disks {
            File::create(path)?.set_len(128 << 20)?;
        }
        let machines = lab.machine_with_sector_sizes(&disks)?;
        let name = form(lab, machines).await?.remove(0).name;
        let host = Host::first_of(lab, &name).await?;
        let lvm = format!("--lvm {name} --disk lab-disk-1");
        host.fails(
            &format!("pool create mixed {lvm},lab-disk-2"),
            "same sector size",
        )?;
        eventually("the failed pool is gone", secs(60), async || {
            Ok(host.api.pool_get("mixed").await.err().map(drop))
        })
        .await?;
        host.ok(&format!("pool create large {lvm}"))?;
        host.ok("volume create data --size 8M --from-image seed --pool large")?;
        upload_guest(lab.appliance()?, &name).await?;
        host.api.vm_create(&demonstration("web")?).await?;
        host.ok("vm disk add web data")?;
        let mut guest = host.start_linux().await?;
        ensure!(guest.run("head -c 5 /dev/vda; echo", secs(60)).await? == "image");

        let fill = "head -c 110592 /dev/urandom >/tmp/model; \
            dd if=/tmp/model of=/dev/vda bs=4608 oflag=direct";
        guest.run(fill, secs(120)).await?;
        write_concurrently(&mut guest, "1 2 3 4 6 7 8 63").await?;
        // The range covers no whole sector of the disk.
        let discard = "busybox blkdiscard -o 512 -l 4096 /dev/vda";
        guest.run(discard, secs(60)).await?;
        matches_model(&mut guest).await?;

        host.ok("volume move data --local")?;
        write_concurrently(&mut guest, "9 10").await?;
        host.ok("volume move data --pool large")?;
        write_concurrently(&mut guest, "11 12").await?;
        matches_model(&mut guest).await
    })
}
