//! The evacuation of a pool, with a power cut in the middle.

use std::fs;

use anyhow::{Context, Result, ensure};
use api::vms::VmIntent;
use testbed::expect::{eventually, secs};
use testbed::lab::{BOOT, lab_test_within};
use testbed::nfs;
use testbed::verifier::{self, Verifier};

use super::{Host, expect, write};

#[test]
fn a_pool_is_emptied_across_a_power_cut() -> Result<()> {
    lab_test_within("pool_evacuation", secs(900), async |lab| {
        let disk = lab.file("disk");
        fs::File::create(&disk)?.set_len(256 << 20)?;
        let host = Host::boot(lab, &[disk]).await?;
        let api = &host.api;
        nfs::make_pool(api, "nas").await?;
        let name = &host.name;
        host.ok(&format!("pool create thin --lvm {name} --disk lab-disk-1"))?;
        for volume in ["web-data", "db-data", "spare"] {
            host.ok(&format!("volume create {volume} --size 16M --pool nas"))?;
        }
        host.create_vm("web-data").await?;
        write(&mut host.start_vm().await?, "running").await?;

        let mut db = verifier::vm("db")?;
        db.tpm = Some(true);
        api.vm_create(&db).await?;
        host.ok("vm disk add db db-data")?;
        host.ok("vm start db")?;
        let mut guest = Verifier::open(api, "db").await?;
        write(&mut guest, "suspended").await?;
        guest.store_in_tpm().await?;
        drop(guest);
        host.fails("pool evacuate nas --to thin --dry-run", "cannot be emptied")?;
        host.ok("vm suspend db")?;

        // The frozen server keeps the first move from finishing before the power cut.
        lab.nfs_server()?.freeze(true)?;
        host.ok("pool evacuate nas --to thin --no-wait")?;
        let evacuation = api.pool_get("nas").await?.evacuation;
        let task = evacuation.context("no evacuation")?.task;
        lab.appliance()?.machine.cut_power()?;
        lab.nfs_server()?.freeze(false)?;
        let appliance = lab.appliance()?;
        appliance.switch_on()?;
        appliance.ready(BOOT).await?;
        eventually("the pool is empty", secs(400), async || {
            Ok(Some(api.task_wait(task, secs(30)).await?))
        })
        .await?;
        ensure!(api.pool_get("thin").await?.volumes == 3);
        for folder in ["volumes", "suspended"] {
            let left: Vec<_> = fs::read_dir(host.export.join(folder))?.collect();
            ensure!(left.is_empty(), "{left:?}");
        }
        host.ok("pool delete nas")?;

        if api.vm_get("web").await?.intent != VmIntent::Stopped {
            host.kill_vm().await?;
        }
        expect(&mut host.start_vm().await?, 0, "running").await?;
        host.ok("vm start db")?;
        let mut guest = Verifier::open(api, "db").await?;
        expect(&mut guest, 0, "suspended").await?;
        guest.check_tpm().await
    })
}
