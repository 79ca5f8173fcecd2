//! The encryption of one host's data partition and pool disks, from installation to recovery.
//!
//! One host cannot form a replicated pool. It recovers a disk whose addition was interrupted, which
//! makes it encrypt and mount that disk while Ceph waits for the monitors.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use api::boot::HostDisksUnlock;
use api::client::Client;
use api::pools::PoolPhase;
use api::pools::replicated::{DISK_BYTES_MIN, PoolRecover};
use api::users::Secret;
use serde_json::json;
use sha2::{Digest, Sha256};
use testbed::accel::KERNEL_ARGUMENTS;
use testbed::artifacts::{self, dist};
use testbed::expect::{eventually, secs};
use testbed::lab::{Appliance, BOOT, Lab, direct, lab_test_within};
use testbed::lqx::Lqx;
use testbed::machine::{Boot, Machine, MachineConfig};
use testbed::media;

use crate::steps::Progress;

const MARKER: &str = "a-guest-secret-on-a-stolen-disk.";
const DISK_ID: &str = "00000000-0000-7000-8000-000000000001";

/// Writes a text to the start of a file or device.
pub const WRITE: &str = "
import posix, sys
file = posix.open(sys.argv[1], posix.O_WRONLY | posix.O_CREAT)
posix.write(file, sys.argv[2].encode())
posix.fsync(file)
";
/// Prints whether the first 100 MiB of a file or device contain a text.
const SEARCH: &str = "
import sys
file, text = open(sys.argv[1], 'rb'), sys.argv[2].encode()
print(any(text in file.read(1 << 20) for _ in range(100)))
";
/// Opens a device with the passphrase in `/run/key`. The appliance has no udev.
const OPEN: &str = "
import posix, sys
line = ['cryptsetup', 'open', '--readonly', '--key-file', '/run/key'] + sys.argv[1:]
posix.execve('/usr/sbin/cryptsetup', line, {'DM_DISABLE_UDEV': '1'})
";

/// Runs a script on a host whose engines file system is mounted.
pub fn python(host: &mut Appliance, script: &str, arguments: [&str; 2]) -> Result<String> {
    let line = ["-I", "-S", "-c", script, arguments[0], arguments[1]];
    host.agent()?.engine("/usr/bin/python3", &line)
}

fn check_contains(lab: &mut Lab, path: &str, text: &str) -> Result<()> {
    let output = python(lab.appliance()?, SEARCH, [path, text])?;
    ensure!(output.contains("True"), "{path} lacks `{text}`: {output}");
    Ok(())
}

/// Installs from a seed that does not mention encryption.
fn install(lab: &Lab, disk: &Path) -> Result<()> {
    let seed = lab.file("seed.raw");
    media::seed(
        &seed,
        "[install]\ndisk = 'lab-disk-0'\nhostname = 'sealed'\n",
    )?;
    let boot = Boot::Direct {
        kernel: dist("vmlinuz")?,
        initrd: artifacts::initrd()?,
        arguments: format!(
            "{} {KERNEL_ARGUMENTS} lqx.allow_bios=1",
            image::uki::COMMAND_LINE
        ),
    };
    let mut config = MachineConfig::new("installer", boot).disk(disk);
    config.medium = Some(dist("limiquantix.iso")?);
    (config.seed, config.tpm, config.no_reboot) = (Some(seed), Some(lab.file("tpm")), true);
    let mut machine = config.start(lab.folder())?;
    let serial = machine.serial();
    let outcome = serial.wait_for_screen(
        "Recovery key|NOT encrypted|(?:Check|Format|Configure) failed|Installed",
        BOOT,
    )?;
    ensure!(outcome == "Recovery key", "{}", serial.screen());
    machine.cut_power()
}

/// Boots from the first disk.
fn start(lab: &Lab, name: &str, disks: &[PathBuf], tpm: Option<PathBuf>) -> Result<Machine> {
    let mut config = direct(lab.folder(), &disks[0])?;
    if let (Boot::Direct { kernel, .. }, Some(_)) = (&mut config.boot, &tpm) {
        *kernel = dist("vmlinuz")?;
    }
    for disk in &disks[1..] {
        config = config.disk(disk);
    }
    (config.name, config.tpm) = (name.to_owned(), tpm);
    config.start(lab.folder())
}

async fn enrol(lab: &mut Lab, machine: Machine) -> Result<Lqx> {
    lab.keep(Appliance::enrol(machine, BOOT).await?)?;
    lab.pause_consoles()?;
    let mut lqx = Lqx::find(lab)?;
    lqx.set_limit(secs(240));
    lqx.login(lab, 0)?;
    Ok(lqx)
}

/// Leaves a disk as a host does that loses power right after labelling it.
fn label(disk: &Path) -> Result<()> {
    let text = serde_json::to_vec(&json!({
        "pool": "00000000-0000-7000-8000-000000000002", "name": "fast", "disk": DISK_ID,
        "ceph_release": 18, "version": 1,
        "settings": {"disk_memory": 1024, "rebuild_delay_seconds": 600, "reserve_percent": 10},
        "disks": [{
            "id": DISK_ID, "host": "00000000-0000-7000-8000-000000000003", "host_name": "lost",
            "disk": "lab-disk-1", "size_bytes": DISK_BYTES_MIN, "erase": false, "phase": "adding",
            "monitor": "m1-00000001",
        }],
    }))?;
    let mut fields = 1_u64.to_le_bytes().to_vec();
    fields.extend(u32::try_from(text.len())?.to_le_bytes());
    let digest = Sha256::new().chain_update(&fields).chain_update(&text);
    let slot = [
        b"LQX REPLICATED 1".to_vec(),
        fields,
        digest.finalize().to_vec(),
        text,
    ];
    let file = File::options().write(true).open(disk)?;
    Ok(file.write_all_at(&slot.concat(), 256 << 10)?)
}

async fn recover(api: &Client) -> Result<()> {
    let request = PoolRecover {
        name: "fast".parse()?,
        without_missing_disks: false,
    };
    api.pool_recover(&request).await?;
    Ok(())
}

/// Waits until the replicated pool's disk is open. Returns a path in each of its partitions.
async fn pool_disk_paths(lab: &mut Lab) -> Result<[String; 2]> {
    let mapped = format!("/dev/mapper/lqx-crypt-{}-vdb", DISK_ID.replace('-', ""));
    let agent = lab.appliance()?.agent()?;
    eventually("the pool's disk is mounted", secs(180), async || {
        let mounts = agent.read("/proc/1/mounts")?;
        ensure!(mounts.contains(&mapped), "{mounts}");
        Ok(Some(()))
    })
    .await?;
    let file = format!("/run/lqx/replicated/disks/{DISK_ID}/marker");
    Ok([file, format!("{mapped}2")])
}

async fn write_markers(lab: &mut Lab, lqx: &Lqx) -> Result<()> {
    let (api, image) = (lab.appliance()?.api.clone(), lab.file("marker.raw"));
    fs::write(&image, MARKER.repeat((4 << 20) / MARKER.len()))?;
    for line in [
        format!("image upload {} --name marker", image.display()).as_str(),
        "volume create on-data --size 4M --from-image marker",
        "pool create thin --lvm sealed --disk lab-disk-2",
        "volume create on-lvm --size 4M --from-image marker --pool thin",
        "pool add-disk thin sealed:lab-disk-3 --timeout 180",
    ] {
        lqx.ends(0, line)?;
    }
    recover(&api).await?;
    for path in pool_disk_paths(lab).await? {
        python(lab.appliance()?, WRITE, [&path, MARKER])?;
    }
    Ok(())
}

async fn check_markers(lab: &mut Lab, lqx: &Lqx) -> Result<()> {
    for path in pool_disk_paths(lab).await? {
        check_contains(lab, &path, MARKER)?;
    }
    for volume in ["on-data", "on-lvm"] {
        let copy = lab.file(&format!("{volume}.raw"));
        let export = format!("volume export {volume} {}", copy.display());
        eventually("the volume is readable", secs(120), async || {
            lqx.ends(0, &export).map(Some)
        })
        .await?;
        let is_same = fs::read(copy)? == fs::read(lab.file("marker.raw"))?;
        ensure!(is_same, "{volume} differs");
    }
    let pool = lab.appliance()?.api.pool_get("thin").await?;
    ensure!(pool.phase == PoolPhase::Ready, "{pool:?}");
    Ok(())
}

/// A new host gets at the old one's disks with the current recovery key only.
async fn check_recovery(lab: &mut Lab, lqx: &Lqx, retired: Secret, key: &str) -> Result<()> {
    let api = lab.appliance()?.api.clone();
    let host = api.system_get().await?.host.context("no host ID")?;
    let before = media::digest(&lab.file("replicated.raw"))?;
    let request = HostDisksUnlock {
        recovery_key: retired,
    };
    // The new cluster may not have raised its level yet.
    eventually("the retired key is refused", secs(90), async || {
        let refusal = format!("{:?}", api.host_disks_unlock(host, &request).await);
        ensure!(refusal.contains("does not unlock"), "{refusal}");
        Ok(Some(()))
    })
    .await?;
    let refusal = format!("{:?}", recover(&api).await);
    ensure!(refusal.contains("are locked"), "{refusal}");
    ensure!(media::digest(&lab.file("replicated.raw"))? == before);

    lqx.told(
        &format!("host unlock-disks {host} --key-stdin"),
        &format!("{key}\n"),
    )?;
    recover(&api).await?;
    for path in pool_disk_paths(lab).await? {
        check_contains(lab, &path, MARKER)?;
    }
    ensure!(!format!("{:?}", api.system_logs(None).await?).contains(key));

    python(lab.appliance()?, WRITE, ["/run/key", key])?;
    for (name, text) in [
        ("vdc", MARKER),
        ("vdd", "LABELONE"),
        ("vde2", "lqx-state"),
        ("vde3", "lqx-data"),
    ] {
        python(lab.appliance()?, OPEN, [&format!("/dev/{name}"), name])?;
        check_contains(lab, &format!("/dev/mapper/{name}"), text)?;
    }
    Ok(())
}

#[test]
#[ignore = "on request: `make testbed ONLY=host_encryption`"]
fn stolen_disks_open_only_with_the_recovery_key() -> Result<()> {
    lab_test_within("host-encryption", secs(1500), async |lab| {
        let progress = Progress::new(lab)?;
        let mut disks = Vec::new();
        for (name, bytes) in [
            ("system.raw", 8 << 30),
            ("replicated.raw", DISK_BYTES_MIN),
            ("lvm.raw", 128 << 20),
            ("added.raw", 128 << 20),
        ] {
            media::blank(&lab.file(name), bytes)?;
            disks.push(lab.file(name));
        }
        label(&disks[1])?;
        install(lab, &disks[0])?;
        progress.say("installed");

        let machine = start(lab, "sealed", &disks, Some(lab.file("tpm")))?;
        let lqx = enrol(lab, machine).await?;
        let api = lab.appliance()?.api.clone();
        ensure!(api.host_boot_get("sealed").await?.data_encrypted);
        write_markers(lab, &lqx).await?;
        let retired = api.host_recovery_key("sealed").await?.recovery_key;
        let key = api.host_recovery_key_rotate("sealed").await?.recovery_key.0;
        progress.say("wrote the markers and rotated the recovery key");

        let access = lab.cut_power()?;
        for disk in &disks {
            ensure!(media::contains(disk, "aes-xts-plain64")?, "{disk:?}");
            for secret in [MARKER, key.as_str(), retired.0.as_str()] {
                ensure!(!media::contains(disk, secret)?, "{disk:?} has `{secret}`");
            }
        }
        let machine = start(lab, "restarted", &disks, Some(lab.file("tpm")))?;
        lab.keep(Appliance::known(machine, access)?)?
            .ready(BOOT)
            .await?;
        lab.pause_consoles()?;
        lqx.login(lab, 0)?;
        check_markers(lab, &lqx).await?;
        progress.say("the host has unlocked all disks after a power cut");

        lab.cut_power()?;
        let system = std::mem::replace(&mut disks[0], lab.file("new.raw"));
        disks.push(system);
        media::copy(&dist("limiquantix.raw")?, &disks[0])?;
        let machine = start(lab, "new", &disks, None)?;
        let lqx = enrol(lab, machine).await?;
        check_recovery(lab, &lqx, retired, &key).await
    })
}
