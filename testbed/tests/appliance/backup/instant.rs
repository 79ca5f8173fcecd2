//! Real guests on disks that are still being copied from a backup on MinIO.

use std::fs::{self, File};
use std::io::{self, Read};

use anyhow::{Context, Result, ensure};
use api::backups::BackupBootTest;
use api::client::Client;
use api::images::ImageKind;
use api::vms::BootSpec;
use image::libraries;
use serde_json::{from_value, json};
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, demonstration, initramfs_with, start};
use testbed::lab::{Lab, lab_test_within};
use testbed::lqx::Lqx;
use testbed::s3::S3Server;
use testbed::{cluster, needs};

use super::{add_target, back_up};
use crate::survival::daemon;

const NAME: &str = "guests_use_backups_before_they_are_copied";
/// At the lowest download limit, the copy takes this many seconds.
const DATA_MIB: u64 = 96;
const INIT: &str = "#!/bin/busybox sh
echo '::once:/bin/sh /lab/agent.sh' >>/etc/inittab
exec /init
";
/// The agent starts only if the system disk says so, so a boot test depends on the backup's data.
const AGENT: &str = r#"
[ -e /data/start-agent ] || exit
for it in /lab/drivers/*; do insmod $it; done
until port=$(grep -l org.qemu.guest_agent.0 /sys/class/virtio-ports/*/name); do sleep 1; done
port=${port%/name}
exec /lab/qemu-ga -t /tmp -f /tmp/agent.pid -p /dev/${port##*/}
"#;
/// An unaligned write into the part of the data disk that is copied last.
const CHANGE: &str = "echo changed | dd of=/dev/vdb bs=1k seek=90001 conv=fsync status=none";
const DIGEST: &str = "dd if=/dev/vdb bs=1M iflag=direct status=none | md5sum";

/// The digest of a disk's last MiB.
async fn tail(console: &mut GuestConsole, device: &str) -> Result<String> {
    let skip = DATA_MIB - 1;
    let command = format!("dd if=/dev/{device} bs=1M skip={skip} status=none | md5sum");
    console.run(&command, secs(120)).await
}

async fn is_copying(api: &Client, vm: &str, disk: usize) -> Result<bool> {
    let disks = api.vm_get(vm).await?.disks;
    let volume = disks.get(disk).context("no such disk")?.volume;
    Ok(api.volume_get(volume).await?.copy.is_some())
}

async fn console_of(api: &Client, vm: &str) -> Result<GuestConsole> {
    GuestConsole::open(api, api.vm_get(vm).await?.id).await
}

/// Starts `web` with a system disk and a disk of random data.
async fn start_web(lab: &mut Lab, lqx: &Lqx) -> Result<GuestConsole> {
    let (initrd, data) = (lab.file("guest-initrd"), lab.file("data.raw"));
    let archive = initramfs_with(&["virtio_console"], |root, tree| {
        tree.bytes("lab/init", 0o755, INIT)?;
        tree.bytes("lab/agent.sh", 0o644, AGENT)?;
        tree.file("lab/qemu-ga", 0o755, &root.join("usr/sbin/qemu-ga"))?;
        libraries::add(tree, root)
    })?;
    fs::write(&initrd, archive)?;
    let mut random = File::open("/dev/urandom")?.take(DATA_MIB << 20);
    io::copy(&mut random, &mut File::create(&data)?)?;
    let appliance = lab.appliance()?;
    appliance
        .upload("agent", ImageKind::Initrd, &initrd)
        .await?;
    appliance.upload("data", ImageKind::Disk, &data).await?;
    lqx.ends(0, "volume create system --size 64M")?;
    lqx.ends(0, "volume create data --from-image data")?;

    let mut web = demonstration("web")?;
    if let BootSpec::Kernel {
        initrd, cmdline, ..
    } = &mut web.boot
    {
        *initrd = Some("agent".parse()?);
        *cmdline += " rdinit=/lab/init";
    }
    web.disks = from_value(json!([{"volume": "system"}, {"volume": "data"}]))?;
    let vm = start(&appliance.api, &web).await?;
    let mut console = GuestConsole::open(&appliance.api, vm.id).await?;
    console.ready(secs(180)).await?;
    Ok(console)
}

/// Runs the schedule `test`, and returns the result for the backup that it makes.
async fn boot_test(api: &Client, lqx: &Lqx) -> Result<BackupBootTest> {
    let earlier = api.vm_backup_list().await?.items;
    lqx.ends(0, "backup schedule run test")?;
    eventually("the boot test has ended", secs(600), async || {
        let mut backups = api.vm_backup_list().await?.items.into_iter();
        let new = backups.find(|it| earlier.iter().all(|old| old.id != it.id));
        Ok(new.and_then(|backup| backup.boot_test))
    })
    .await
}

#[test]
#[ignore = "needs MinIO, and takes minutes"]
fn guests_use_backups_before_they_are_copied() -> Result<()> {
    if S3Server::program().is_none() {
        needs::skip(NAME, "MinIO is missing");
        return Ok(());
    }
    lab_test_within(NAME, secs(2400), async |lab| {
        let s3 = S3Server::start(lab).await?;
        let machines = lab.machines(1)?;
        let hosts = cluster::form(lab, machines).await?;
        cluster::upload_guest(lab.appliance()?, &hosts[0].name).await?;
        let api = lab.appliance()?.api.clone();
        add_target(&api, "s3", s3.location()).await?;
        let lqx = Lqx::find(lab)?;
        lqx.login(lab, 0)?;

        let mut web = start_web(lab, &lqx).await?;
        let write = "echo yesterday >/data/note && : >/data/start-agent && sync";
        web.run(write, secs(60)).await?;
        let backup = back_up(&api, "s3").await?.id;
        let last_mib = tail(&mut web, "vdb").await?;
        web.run("echo today >/data/note && sync", secs(60)).await?;
        web.run(CHANGE, secs(60)).await?;
        let changed = web.run(DIGEST, secs(400)).await?;
        lqx.ends(0, "backup target set s3 --download-limit 1M")?;

        // Hot-plug: a file comes back, and the guest reads ahead of the copy but cannot write.
        for (disk, device) in ["vdc", "vdd"].into_iter().enumerate() {
            let name = format!("old-{disk}");
            lqx.ends(
                0,
                &format!("backup attach {backup} --disk {disk} --name {name} --vm web"),
            )?;
            let wait = format!("until [ -b /dev/{device} ]; do sleep 1; done");
            web.run(&wait, secs(60)).await?;
        }
        ensure!(tail(&mut web, "vdd").await? == last_mib);
        ensure!(is_copying(&api, "web", 3).await?, "the copy ended early");
        let read = "mkdir /old && mount -t ext4 -o ro,noload /dev/vdc /old && cat /old/note";
        let note = web.run(read, secs(120)).await?;
        ensure!(note.ends_with("yesterday"), "{note}");
        let write = "umount /old && ! dd if=/dev/zero of=/dev/vdd count=1 conv=fsync";
        web.run(write, secs(60)).await?;
        for name in ["old-1", "old-0"] {
            lqx.ends(0, &format!("vm disk detach web {name}"))?;
        }

        // The guest's write survives the rest of the copy and a killed daemon.
        let restore = format!("backup restore {backup} --name copy --instant --start");
        lqx.ends(0, &restore)?;
        let mut copy = console_of(&api, "copy").await?;
        copy.ready(secs(240)).await?;
        copy.run(CHANGE, secs(120)).await?;
        ensure!(is_copying(&api, "copy", 1).await?, "the copy ended early");
        ensure!(copy.run("cat /data/note", secs(60)).await? == "yesterday");
        let pid = daemon(lab.appliance()?)?;
        lab.appliance()?.agent()?.kill(pid)?;
        eventually("the limit is removed", secs(180), async || {
            Ok(Some(
                lqx.ends(0, "backup target set s3 --download-limit 0")?,
            ))
        })
        .await?;
        eventually("the copy is complete", secs(600), async || {
            Ok((!is_copying(&api, "copy", 1).await?).then_some(()))
        })
        .await?;
        let mut copy = console_of(&api, "copy").await?;
        ensure!(copy.run(DIGEST, secs(400)).await? == changed);
        lqx.ends(0, "vm kill copy")?;

        let restore = format!("backup restore-disk {backup} --disk 1 --name single");
        lqx.ends(0, &restore)?;
        lqx.ends(0, "vm disk attach web single")?;
        let mut web = console_of(&api, "web").await?;
        let wait = "until [ -b /dev/vdc ]; do sleep 1; done";
        web.run(wait, secs(60)).await?;
        ensure!(tail(&mut web, "vdc").await? == last_mib);
        lqx.ends(0, "vm disk detach web single")?;

        let schedule = "backup schedule create test --vms web --every 4h --paused --boot-test";
        lqx.ends(0, schedule)?;
        let result = boot_test(&api, &lqx).await?;
        ensure!(result.passed, "{result:?}");
        web.run("rm /data/start-agent && sync", secs(60)).await?;
        lqx.ends(0, "backup schedule set test --boot-test-timeout 60")?;
        let result = boot_test(&api, &lqx).await?;
        ensure!(
            !result.passed && result.message.contains("agent"),
            "{result:?}"
        );

        // Only `web` and `copy` remain, with two disks each, and the single disk.
        eventually("the temporary objects are gone", secs(120), async || {
            let (vms, volumes) = (api.vm_list().await?.items, api.volume_list().await?.items);
            ensure!(vms.len() == 2 && volumes.len() == 5, "{vms:?} {volumes:?}");
            Ok(Some(()))
        })
        .await
    })
}
