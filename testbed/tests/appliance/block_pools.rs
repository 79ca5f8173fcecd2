//! LVM thin, Ceph RBD and iSCSI pools on one appliance. `failover` has the tests with several hosts.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use api::backups::VmBackup;
use api::pools::PoolPhase;
use serde_json::{from_value, json};
use testbed::block_servers::{BlockServer, LUN_CONTENT};
use testbed::expect::{eventually, secs};
use testbed::lab::{BOOT, lab_test, lab_test_within};
use testbed::verifier::{MIB, Verifier, stamp};

use crate::pool_contract::{Host, check, delete_vm_and_volumes, expect};

mod blocked_scan;
mod thin_copies;

/// The last sectors of a volume of 256 MiB.
const FAR_END: Range<u64> = 256 * MIB - 8..256 * MIB;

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
    if let Ok(mutual) = fs::read_to_string(server.file("mutual")) {
        ensure!(!shown.contains(mutual.trim()));
    }
    Ok(())
}

/// Hosts use a target only while it proves that it knows the mutual secret.
async fn the_target_is_authenticated(host: &Host, server: &BlockServer) -> Result<()> {
    let options = format!("{} {}", server.options(), server.add_mutual_chap()?);
    let (right, wrong) = (server.file("mutual"), server.file("mutual.wrong"));
    fs::write(&wrong, "chap-false-secret")?;
    let cause = "failed to authenticate itself";
    refused(host, &format!("{options}.wrong"), cause).await?;
    refused(host, &options.replace("vms ", "other "), "no target").await?;

    host.ok(&format!("pool create san {options}"))?;
    secret_is_hidden(host, server).await?;
    let set = "pool set san --mutual-secret-file";
    host.ok(&format!("{set} {}", wrong.display()))?;
    eventually("the host distrusts the target", secs(120), async || {
        let condition = host.api.pool_get("san").await?.condition;
        Ok(condition.filter(|it| it.cause.contains(cause)))
    })
    .await?;
    host.ok(&format!("{set} {}", right.display()))?;
    reaches(host, "san", PoolPhase::Ready).await?;
    host.ok("pool delete san").map(drop)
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
        expect(&mut guest, 0, "image").await?;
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
        guest.hold(0, 0..8 * MIB, stamp("late"), secs(2)).await?;
        eventually("the guest is paused", secs(60), async || {
            Ok(host
                .api
                .vm_get("web")
                .await?
                .condition
                .filter(|it| it.cause.contains("space")))
        })
        .await?;
        host.ok("volume delete ballast --purge")?;
        ensure!(guest.release().await? == 0, "the guest saw an I/O error");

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
        let mut guest = host.start_vm().await?;
        guest.expect(0, 0..8 * MIB, stamp("late")).await?;
        ensure!(listing.contains("XFS"), "{listing}");
        host.ok("volume move data --local").map(drop)
    })
}

/// Takes a full backup of a disk that has data in two of Ceph's objects.
async fn sparse_backup(host: &Host) -> Result<VmBackup> {
    let request = from_value(json!({"vm": "web", "target": "nas", "full": true}))?;
    let accepted = host.api.vm_backup_create(&request).await?;
    host.api.task_wait(accepted.task, secs(300)).await?;
    let backup = host.api.vm_backup_get(accepted.object.id).await?;
    let stats = backup.stats.as_ref().context("no statistics")?;
    // The count includes the small file with the VM's settings.
    let limit = (8 << 20) + (64 << 10);
    ensure!((1..=limit).contains(&stats.read_bytes), "{stats:?}");
    Ok(backup)
}

async fn expect_both_ends(guest: &mut Verifier, disk: u64) -> Result<()> {
    expect(guest, disk, "image").await?;
    guest.expect(disk, FAR_END, stamp("far-end")).await
}

/// Backs up, clones and moves a mostly empty volume, and replaces the key in between.
async fn sparse_copies_and_a_new_key(host: &Host, server: &BlockServer) -> Result<()> {
    host.ok("volume create sparse --size 256M --from-image seed --pool rbd")?;
    host.create_vm("sparse").await?;
    let mut guest = host.start_vm().await?;
    guest.write(0, FAR_END, stamp("far-end")).await?;
    let objects = String::from_utf8(server.run("rados -p bulk -N site ls")?)?;
    ensure!(objects.matches("rbd_data.").count() >= 2, "{objects}");
    let backup = sparse_backup(host).await?;
    host.kill_vm().await?;

    server.replace_ceph_key()?;
    reaches(host, "rbd", PoolPhase::Failed).await?;
    let secret = server.file("secret");
    host.ok(&format!("pool set rbd --secret-file {}", secret.display()))?;
    reaches(host, "rbd", PoolPhase::Ready).await?;

    sparse_backup(host).await?;
    // All data of the clone is in its parent.
    host.ok("vm clone web copy")?;
    host.ok("vm delete copy --purge")?;
    host.ok("volume move copy-disk0 --local")?;
    host.ok("vm disk add web copy-disk0")?;
    expect_both_ends(&mut host.start_vm().await?, 1).await?;
    host.kill_vm().await?;
    delete_vm_and_volumes(host).await?;

    host.ok(&format!(
        "backup restore {} --name web --pool rbd",
        backup.id
    ))?;
    expect_both_ends(&mut host.start_vm().await?, 0).await?;
    host.kill_vm().await?;
    delete_vm_and_volumes(host).await
}

#[test]
#[ignore = "on request: `make testbed ONLY=ceph`"]
fn ceph_passes_the_contract() -> Result<()> {
    lab_test_within("ceph", secs(2700), async |lab| {
        let server = BlockServer::ceph(lab).await?;
        let host = Host::boot(lab, &[]).await?;
        server.add_ceph_namespace()?;
        let options = format!("{} --namespace site --encrypt", server.options());
        host.ok(&format!("pool create rbd {options} --data-pool bulk"))?;
        check(&host, Some("rbd")).await?;
        secret_is_hidden(&host, &server).await?;
        sparse_copies_and_a_new_key(&host, &server).await?;
        let list = "rbd ls vms; rbd ls vms/site; rbd trash ls --all vms/site";
        let left = String::from_utf8(server.run(list)?)?;
        ensure!(
            left.lines().all(|it| it.ends_with("-definitions")),
            "{left}"
        );
        secret_is_hidden(&host, &server).await?;
        host.ok("pool delete rbd")?;
        refused(
            &host,
            &format!("{options} --data-pool none"),
            "no data pool",
        )
        .await?;
        wrong_settings_are_refused(&host, &server, "no pool `other`").await
    })
}

#[test]
#[ignore = "on request: `make testbed ONLY=iscsi`"]
fn iscsi_passes_the_contract_and_survives_a_hung_target() -> Result<()> {
    lab_test_within("iscsi", secs(1200), async |lab| {
        let mut server = BlockServer::iscsi(lab).await?;
        let host = Host::boot(lab, &[]).await?;
        host.ok(&format!("pool create san {}", server.options()))?;
        check(&host, Some("san")).await?;
        host.ok("pool import-lun san 3 old")?;
        host.create_vm("old").await?;
        let mut guest = host.start_vm().await?;
        expect(&mut guest, 0, LUN_CONTENT).await?;

        server.freeze(true)?;
        guest.hold(0, 100..101, stamp("late"), secs(2)).await?;
        reaches(&host, "san", PoolPhase::Failed).await?;
        host.ok("volume create unaffected --size 8M --local --timeout 10")?;
        server.freeze(false)?;
        ensure!(guest.release().await? == 0, "the guest saw an I/O error");
        reaches(&host, "san", PoolPhase::Ready).await?;

        host.kill_vm().await?;
        let agent = lab.appliance()?.agent()?;
        blocked_scan::the_host_reconnects_without_the_write(&host, agent, &mut server).await?;

        let new = "tgtadm -m account -o delete --user lqx; echo chap-next-secret >secret
            tgtadm -m account -o new --user lqx --password $(cat secret)
            tgtadm -m account -o bind -t 1 --user lqx";
        // The session's line includes its number.
        let session = || server.run("tgtadm -m conn -o show -t 1 | grep Session: || true");
        let old_session = session()?;
        server.run(new)?;
        let secret = server.file("secret");
        host.ok(&format!("pool set san --secret-file {}", secret.display()))?;
        eventually("the host logs in again", secs(120), async || {
            let now = session()?;
            Ok((!now.is_empty() && now != old_session).then_some(()))
        })
        .await?;
        reaches(&host, "san", PoolPhase::Ready).await?;
        host.ok("vm delete web --volumes --purge")?;
        ensure!(fs::read(server.file("lun3"))?.starts_with(LUN_CONTENT.as_bytes()));
        secret_is_hidden(&host, &server).await?;
        host.ok("pool delete san")?;
        the_target_is_authenticated(&host, &server).await?;
        wrong_settings_are_refused(&host, &server, "no target").await
    })
}
