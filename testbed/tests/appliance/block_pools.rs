//! LVM thin, Ceph RBD and iSCSI pools on one appliance. `failover` has the tests with several hosts.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Instant;

use anyhow::{Result, ensure};
use api::pools::PoolPhase;
use testbed::block_servers::{BlockServer, LUN_CONTENT};
use testbed::expect::{eventually, secs};
use testbed::lab::{BOOT, lab_test, lab_test_within};

use crate::pool_contract::{Host, check, expect};

/// Creation fails promptly, names the cause and leaves no pool.
async fn refused(host: &Host, options: &str, cause: &str) -> Result<()> {
    let started = Instant::now();
    host.fails(&format!("pool create bad {options}"), cause)?;
    ensure!(started.elapsed() < secs(30), "took {:?}", started.elapsed());
    eventually("the failed pool is gone", secs(60), async || {
        Ok(host.api.pool_get("bad").await.err().map(drop))
    })
    .await
}

async fn reaches(host: &Host, pool: &str, phase: PoolPhase) -> Result<()> {
    eventually(&format!("the pool is {phase:?}"), secs(120), async || {
        Ok((host.api.pool_get(pool).await?.phase == phase).then_some(()))
    })
    .await
}

async fn wrong_settings_are_refused(
    host: &Host,
    server: &BlockServer,
    missing: &str,
) -> Result<()> {
    let options = server.options();
    fs::write(
        server.file("secret.wrong"),
        "AQAAAAAAAAAAABAAdGVzdHRlc3R0ZXN0dGVzdA==",
    )?;
    refused(host, &format!("{options}.wrong"), "rejected").await?;
    refused(host, &options.replace("vms ", "other "), missing).await?;
    server.freeze(true)?;
    refused(host, &options, "not responding").await?;
    server.freeze(false)
}

async fn secret_is_hidden(host: &Host, server: &BlockServer) -> Result<()> {
    let shown = format!(
        "{}{:?}",
        host.lqx.json("pool list")?,
        host.api.system_logs(None).await?
    );
    ensure!(!shown.contains(fs::read_to_string(server.file("secret"))?.trim()));
    Ok(())
}

#[test]
#[ignore = "on request: `make testbed ONLY=lvm`"]
fn lvm_passes_the_contract_and_survives_a_full_pool_and_a_failed_disk() -> Result<()> {
    lab_test("lvm", async |lab| {
        let disks = ["one", "two", "three"].map(|name| lab.file(name));
        for disk in &disks {
            File::create(disk)?.set_len(128 << 20)?;
        }
        let second = File::options().write(true).open(&disks[1])?;
        second.write_all_at(b"XFSB", 0)?;
        let host = Host::boot(lab, &disks).await?;
        let listing = host.ok(&format!("pool disks {}", host.name))?;
        let lvm = format!("--lvm {} --disk", host.name);
        let mirror = format!("{lvm} lab-disk-1,lab-disk-2 --mirror");
        refused(
            &host,
            &format!("{lvm} lab-disk-0 --erase lab-disk-0"),
            "cannot be used",
        )
        .await?;
        refused(&host, &mirror, "--erase lab-disk-2").await?;
        ensure!(fs::read(&disks[1])?.starts_with(b"XFSB"));
        host.ok(&format!("pool create plain {lvm} lab-disk-3"))?;
        host.ok(&format!("pool create fast {mirror} --erase lab-disk-2"))?;
        check(&host, Some("plain")).await?;

        // The pool has 40 MiB for data.
        fs::write(lab.file("ballast.raw"), vec![1; 35 << 20])?;
        host.ok(&format!(
            "image upload {} --name ballast",
            lab.file("ballast.raw").display()
        ))?;
        host.ok("volume create ballast --size 35M --from-image ballast --pool fast")?;
        host.ok("volume create data --size 8M --from-image seed --pool plain")?;
        host.ok("volume move data --pool fast")?;
        host.ok("pool delete plain")?;
        ensure!(
            fs::read(&disks[2])?[..1 << 20]
                .iter()
                .all(|byte| *byte == 0)
        );
        host.create_vm("data").await?;
        let mut guest = host.start_vm().await?;
        expect(&mut guest, "vda", "image").await?;
        eventually("the pool raises an alert", secs(60), async || {
            Ok(host
                .api
                .alert_list()
                .await?
                .items
                .into_iter()
                .find(|it| it.message.contains("pool `fast` is")))
        })
        .await?;
        guest.line("head -c 8388608 /dev/urandom >/tmp/data; dd if=/tmp/data of=/dev/vda bs=1M conv=fsync; echo status=$? $(sha256sum /tmp/data)").await?;
        eventually("the guest is paused", secs(60), async || {
            Ok(host
                .api
                .vm_get("web")
                .await?
                .condition
                .filter(|it| it.cause.contains("space")))
        })
        .await?;
        host.ok("volume delete ballast")?;
        let written = guest.wait_for(r"status=(\d+) (\w{64})", secs(60)).await?;
        ensure!(written[0] == "0", "the guest saw an I/O error");

        let appliance = lab.appliance()?;
        appliance.machine.cut_power()?;
        second.set_len(0)?;
        appliance.switch_on()?;
        appliance.ready(BOOT).await?;
        eventually("the pool reports its failed disk", secs(90), async || {
            Ok(host
                .api
                .pool_get("fast")
                .await?
                .status
                .and_then(|it| it.warning))
        })
        .await?;
        if host.api.vm_get("web").await?.intent != api::vms::VmIntent::Stopped {
            host.kill_vm().await?;
        }
        let sum = host
            .start_vm()
            .await?
            .run("sha256sum /dev/vda", secs(60))
            .await?;
        ensure!(sum.contains(&written[1]), "{sum}");
        ensure!(listing.contains("XFS"), "{listing}");
        host.ok("volume move data --local").map(drop)
    })
}

#[test]
#[ignore = "on request: `make testbed ONLY=ceph`"]
fn ceph_passes_the_contract() -> Result<()> {
    lab_test_within("ceph", secs(1800), async |lab| {
        let server = BlockServer::ceph(lab).await?;
        let host = Host::boot(lab, &[]).await?;
        host.ok(&format!("pool create rbd {}", server.options()))?;
        check(&host, Some("rbd")).await?;
        let left = String::from_utf8(server.run("rbd ls vms; rbd trash ls --all vms")?)?;
        ensure!(left.is_empty(), "{left}");
        secret_is_hidden(&host, &server).await?;
        host.ok("pool delete rbd")?;
        wrong_settings_are_refused(&host, &server, "no pool `other`").await
    })
}

#[test]
#[ignore = "on request: `make testbed ONLY=iscsi`"]
fn iscsi_passes_the_contract_and_survives_a_hung_target() -> Result<()> {
    lab_test("iscsi", async |lab| {
        let server = BlockServer::iscsi(lab).await?;
        let host = Host::boot(lab, &[]).await?;
        host.ok(&format!("pool create san {}", server.options()))?;
        check(&host, Some("san")).await?;
        host.ok("pool import-lun san 3 old")?;
        host.create_vm("old").await?;
        let mut guest = host.start_vm().await?;
        expect(&mut guest, "vda", LUN_CONTENT).await?;

        server.freeze(true)?;
        guest
            .line("echo late | dd of=/dev/vda seek=100 conv=sync,fsync; echo status=$?")
            .await?;
        reaches(&host, "san", PoolPhase::Failed).await?;
        host.ok("volume create unaffected --size 8M --timeout 10")?;
        server.freeze(false)?;
        ensure!(guest.wait_for(r"status=(\d)", secs(90)).await? == ["0"]);
        reaches(&host, "san", PoolPhase::Ready).await?;

        host.kill_vm().await?;
        host.ok("vm delete web --volumes")?;
        ensure!(fs::read(server.file("lun3"))?.starts_with(LUN_CONTENT.as_bytes()));
        secret_is_hidden(&host, &server).await?;
        host.ok("pool delete san")?;
        wrong_settings_are_refused(&host, &server, "no target").await
    })
}
