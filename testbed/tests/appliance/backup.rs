//! Backups of a running guest to MinIO and to an NFS server.

mod files;
mod instant;

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use api::backup_targets::{BackupLocation, BackupTargetCreate};
use api::backups::{VmBackup, VmBackupPhase};
use api::client::Client;
use api::endpoints::Accepted;
use api::ids::{TaskId, VmId};
use api::tasks::TaskPhase;
use api::users::Secret;
use serde_json::{from_value, json};
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, TPM_DEFINE, TPM_READ, TPM_WRITE, demonstration, start};
use testbed::lab::{Lab, hexadecimal, lab_test_within};
use testbed::s3::S3Server;
use testbed::{cluster, needs, nfs};

const NAME: &str = "backups_of_a_writing_guest_restore_from_s3_and_nfs";
pub const PASSPHRASE: &str = "correct horse battery";
/// The first 32 MiB of the second disk hold random data.
const DIGEST: &str = "dd if=/dev/vdb bs=1M count=32 2>/dev/null | md5sum";
/// Writes a growing number to the second disk and then to the third, until `/stop` exists.
const WRITER: &str = "(i=0; while [ ! -e /stop ]; do i=$((i+1)); for d in vdb vdc; do \
    echo $i | dd of=/dev/$d bs=512 seek=81920 conv=sync,fsync 2>/dev/null; done; done) & true";
const NUMBERS: &str =
    "for d in vdb vdc; do dd if=/dev/$d bs=512 skip=81920 count=1 2>/dev/null | strings -n1; done";

async fn done(api: &Client, task: TaskId) -> Result<()> {
    api.task_wait(task, secs(300)).await?;
    Ok(())
}

/// Waits for a task to fail, across a restart of the daemon, and returns the message.
async fn failure(api: &Client, task: TaskId) -> Result<String> {
    let phase = eventually("the task ends", secs(300), async || {
        let phase = api.task_get(task, Some(secs(5))).await?.phase;
        Ok((phase != TaskPhase::Running).then_some(phase))
    });
    match phase.await? {
        TaskPhase::Failed { error } => Ok(error.message),
        other => bail!("the task has not failed: {other:?}"),
    }
}

async fn add_target(api: &Client, name: &str, location: BackupLocation) -> Result<()> {
    let request = BackupTargetCreate {
        name: name.parse()?,
        location,
        passphrase: Secret(PASSPHRASE.to_owned()),
        upload_mib_per_second: None,
        download_mib_per_second: None,
        undelete_days: None,
    };
    done(api, api.backup_target_create(&request).await?.task).await
}

/// Adds the target `nas` on the lab's NFS server, which must be running.
pub async fn add_nfs_target(api: &Client) -> Result<()> {
    let (server, export) = (nfs::ADDRESS.to_owned(), nfs::BACKUPS.to_owned());
    add_target(api, "nas", BackupLocation::Nfs { server, export }).await
}

async fn begin(api: &Client, target: &str, full: bool) -> Result<Accepted<VmBackup>> {
    let request = from_value(json!({"vm": "web", "target": target, "full": full}))?;
    Ok(api.vm_backup_create(&request).await?)
}

/// Begins a full backup to NFS, and freezes the server once the backup has locked the repository.
/// The VM's point in time is open by then, and the backup cannot finish.
async fn begin_and_freeze(lab: &mut Lab, api: &Client) -> Result<TaskId> {
    let directory = lab.nfs_server()?.backups().join("locks");
    let locks = || {
        let entries = fs::read_dir(&directory).into_iter().flatten().flatten();
        BTreeSet::from_iter(entries.map(|entry| entry.file_name()))
    };
    let (stale, began) = (locks(), Instant::now());
    let task = begin(api, "nas", true).await?.task;
    while locks().is_subset(&stale) {
        ensure!(began.elapsed() < secs(300), "the backup has taken no lock");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    lab.nfs_server()?.freeze(true)?;
    Ok(task)
}

pub async fn back_up(api: &Client, target: &str) -> Result<VmBackup> {
    let accepted = begin(api, target, false).await?;
    done(api, accepted.task).await?;
    let backup = api.vm_backup_get(accepted.object.id).await?;
    println!("backup to {target}: {:?}", backup.stats);
    Ok(backup)
}

async fn boot(api: &Client, vm: VmId) -> Result<GuestConsole> {
    done(api, api.vm_start(vm).await?.task).await?;
    let mut console = GuestConsole::open(api, vm).await?;
    console.ready(secs(180)).await?;
    Ok(console)
}

async fn start_web(api: &Client) -> Result<(VmId, GuestConsole)> {
    let mut web = demonstration("web")?;
    web.tpm = Some(true);
    for name in ["data", "first", "second"] {
        let volume = from_value(json!({"name": name, "size": 64}))?;
        done(api, api.volume_create(&volume).await?.task).await?;
        web.disks.push(from_value(json!({"volume": name}))?);
    }
    let vm = start(api, &web).await?.id;
    let mut console = GuestConsole::open(api, vm).await?;
    console.ready(secs(180)).await?;
    for command in [TPM_DEFINE, TPM_WRITE] {
        console.tpm(command).await?;
    }
    let fill = "dd if=/dev/urandom of=/dev/vdb bs=1M count=32 conv=fsync 2>/dev/null";
    console.run(fill, secs(300)).await?;
    Ok((vm, console))
}

/// Restores a backup as a new VM, and checks what its guest reads.
async fn check_restore(api: &Client, backup: &VmBackup, name: &str, digest: &str) -> Result<()> {
    let request = from_value(json!({"name": name}))?;
    let started = api.vm_backup_restore(backup.id, &request).await?;
    done(api, started.task).await?;
    let mut console = boot(api, started.vm.id).await?;
    ensure!(console.run(DIGEST, secs(120)).await? == digest);
    let numbers = console.run(NUMBERS, secs(60)).await?;
    let numbers = numbers.lines().map(|line| line.trim().parse());
    let numbers: Vec<u64> = numbers.collect::<Result<_, _>>()?;
    ensure!(
        matches!(numbers[..], [first, second] if first == second || first == second + 1),
        "the disks are not from one point in time: {numbers:?}"
    );
    let response = console.tpm(TPM_READ).await?;
    ensure!(response.contains(&hexadecimal(b"mine/tpm")), "{response}");
    done(api, api.vm_kill(started.vm.id).await?.task).await
}

async fn start_writer(console: &mut GuestConsole) -> Result<()> {
    console.run(WRITER, secs(60)).await?;
    let wait = format!("until [ $({NUMBERS} | wc -l) = 2 ]; do sleep 1; done");
    console.run(&wait, secs(60)).await.map(drop)
}

/// A killed daemon and an unresponsive server each fail a backup, and the guest keeps writing.
async fn survive_faults(lab: &mut Lab, api: &Client, vm: VmId) -> Result<()> {
    let daemon = lab.appliance()?.agent()?.processes_with("hostd daemon")?;
    let task = begin_and_freeze(lab, api).await?;
    let pid = daemon.first().context("no daemon")?.pid;
    lab.appliance()?.agent()?.kill(pid)?;
    lab.nfs_server()?.freeze(false)?;
    let message = failure(api, task).await?;
    ensure!(message.contains("daemon restarted"), "{message}");

    let task = begin_and_freeze(lab, api).await?;
    let mut console = GuestConsole::open(api, vm).await?;
    let write = "dd if=/dev/zero of=/dev/vdc bs=1M count=8 conv=fsync 2>/dev/null";
    console.run(write, secs(50)).await?;
    let message = failure(api, task).await?;
    println!("with an unresponsive server: {message}");
    ensure!(message.contains("backup target"), "{message}");
    let alerts = api.alert_list().await?.items;
    ensure!(
        alerts.iter().any(|it| it.kind == "backup_failed"),
        "{alerts:?}"
    );
    // The failed backup no longer holds the VM's disks.
    back_up(api, "s3").await?;
    lab.nfs_server()?.freeze(false)
}

#[test]
#[ignore = "needs MinIO, and takes minutes"]
fn backups_of_a_writing_guest_restore_from_s3_and_nfs() -> Result<()> {
    if S3Server::program().is_none() {
        needs::skip(
            NAME,
            "MinIO is missing; `make test-full` installs it with micromamba",
        );
        return Ok(());
    }
    lab_test_within(NAME, secs(2400), async |lab| {
        let s3 = S3Server::start(lab).await?;
        lab.nfs_server()?;
        let machines = lab.machines(1)?;
        let hosts = cluster::form(lab, machines).await?;
        cluster::upload_guest(lab.appliance()?, &hosts[0].name).await?;
        let api = lab.appliance()?.api.clone();
        add_target(&api, "s3", s3.location()).await?;
        add_nfs_target(&api).await?;

        let (vm, mut console) = start_web(&api).await?;
        let first_digest = console.run(DIGEST, secs(120)).await?;
        start_writer(&mut console).await?;
        let on_s3 = back_up(&api, "s3").await?;
        back_up(&api, "nas").await?;

        let change = "echo changed | dd of=/dev/vdb bs=1k seek=5000 conv=fsync 2>/dev/null";
        console.run(change, secs(60)).await?;
        // The writer takes most of the guest's only CPU.
        let second_digest = console.run(DIGEST, secs(400)).await?;
        ensure!(first_digest != second_digest);
        done(&api, api.vm_stop(vm).await?.task).await?;
        start_writer(&mut boot(&api, vm).await?).await?;
        let incremental = back_up(&api, "nas").await?;
        let stats = incremental.stats.context("no statistics")?;
        ensure!(
            stats.incremental && stats.read_bytes < 16 << 20,
            "{stats:?}"
        );

        survive_faults(lab, &api, vm).await?;
        let last = back_up(&api, "nas").await?;
        done(&api, api.vm_kill(vm).await?.task).await?;
        let backups = api.vm_backup_list().await?.items;
        ensure!(
            backups.iter().all(|it| it.phase == VmBackupPhase::Ready),
            "{backups:?}"
        );
        done(&api, api.vm_backup_verify(incremental.id).await?.task).await?;
        check_restore(&api, &on_s3, "from-s3", &first_digest).await?;
        check_restore(&api, &last, "from-nfs", &second_digest).await
    })
}
