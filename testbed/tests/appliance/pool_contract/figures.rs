//! The speed of a Linux guest's writes to NFS.

use std::time::Instant;

use anyhow::Result;
use testbed::cluster::upload_guest;
use testbed::expect::secs;
use testbed::guest::demonstration;
use testbed::lab::lab_test;
use testbed::nfs;

use super::Host;

/// Sequential writes to a disk before and after a snapshot, including the final flush.
#[test]
#[ignore = "a measurement"]
fn figures_of_nfs_writes() -> Result<()> {
    lab_test("nfs_figures", async |lab| {
        let host = Host::boot(lab, &[]).await?;
        upload_guest(lab.appliance()?, &host.name.parse()?).await?;
        nfs::make_pool(&host.api, "nas").await?;
        host.ok("volume create data --size 64M --from-image seed --pool nas")?;
        host.api.vm_create(&demonstration("web")?).await?;
        host.ok("vm disk add web data")?;
        let mut guest = host.start_linux().await?;
        for layout in ["raw", "snapshot"] {
            if layout == "snapshot" {
                host.ok("vm snapshot create web first")?;
            }
            for (what, block_kib, offset_mib, mib) in [
                ("new clusters, 1 MiB requests", 1024, 32, 24),
                ("overwrite, 1 MiB requests", 1024, 32, 24),
                ("new clusters, 4 KiB requests", 4, 56, 2),
                ("overwrite, 4 KiB requests", 4, 56, 2),
            ] {
                let (seek, count) = (offset_mib * 1024 / block_kib, mib * 1024 / block_kib);
                let dd = format!(
                    "dd if=/dev/zero of=/dev/vda bs={block_kib}k seek={seek} count={count} \
                 oflag=direct conv=fsync"
                );
                let started = Instant::now();
                guest.run(&dd, secs(300)).await?;
                let speed = f64::from(mib) / started.elapsed().as_secs_f64();
                println!("NFS throughput ({layout}), {what}: {speed:.2} MiB/s");
            }
        }
        Ok(())
    })
}
