//! An iSCSI target hangs during a scan, while a write is queued for a LUN that the host has lost.

use std::fs;

use anyhow::{Result, ensure};
use api::pools::PoolPhase;
use testbed::agent::client::Agent;
use testbed::block_servers::{BlockServer, LUN_CONTENT};
use testbed::expect::{eventually, secs};

use super::reaches;
use crate::pool_contract::{Host, expect};

const TRIGGER: &str = "/run/lab-scan-trigger";
/// Locks LUN 2 as a VM would. It is no volume, so the host treats the writer as a replaced one.
/// Once the trigger is removed, one background process scans and another one writes.
const STALE_WRITER: &str = "
import fcntl, os, sys, time
[host] = os.listdir('/sys/class/iscsi_host')
[name] = os.listdir(f'/sys/class/scsi_device/{host[4:]}:0:0:2/device/block')
disk = os.open(f'/dev/{name}', os.O_RDWR)
fcntl.flock(disk, fcntl.LOCK_EX)
scan = os.open(f'/sys/class/scsi_host/{host}/scan', os.O_WRONLY)
os.mknod(sys.argv[1])
if os.fork() == 0:
    os.closerange(0, 3)
    scans = os.fork() == 0
    while os.access(sys.argv[1], os.F_OK):
        time.sleep(0.05)
    if scans:
        os.write(scan, b'- - -')
    else:
        os.write(disk, b'late' * 1024)
        os.fsync(disk)
";

async fn is_logged(host: &Host, text: &str) -> Result<()> {
    eventually(&format!("the host logs `{text}`"), secs(120), async || {
        let mut log = host.api.system_logs(None).await?.items.into_iter();
        Ok(log.find(|line| line.message.contains(text)).map(drop))
    })
    .await
}

/// Needs the pool `san`, and a stopped VM on its LUN 3.
pub async fn the_host_reconnects_without_the_write(
    host: &Host,
    agent: &mut Agent,
    server: &mut BlockServer,
) -> Result<()> {
    let before = fs::read(server.file("lun2"))?;
    agent.engine(
        "/usr/bin/python3",
        &["-I", "-S", "-c", STALE_WRITER, TRIGGER],
    )?;
    server.freeze(true)?;
    agent.remove(TRIGGER)?;
    is_logged(host, "discarding the queued writes").await?;
    // From now on, the target would accept the write.
    server.restart()?;
    is_logged(host, "destroying an iSCSI session").await?;
    eventually("the host logs in again", secs(180), async || {
        Ok(Some(
            server.run("tgtadm -m conn -o show -t 1 | grep Session:")?,
        ))
    })
    .await?;
    reaches(host, "san", PoolPhase::Ready).await?;
    expect(&mut host.start_vm().await?, 0, LUN_CONTENT).await?;
    host.kill_vm().await?;
    ensure!(
        fs::read(server.file("lun2"))? == before,
        "a late write arrived"
    );
    Ok(())
}
