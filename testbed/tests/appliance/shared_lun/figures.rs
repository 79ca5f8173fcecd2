//! Measures throughput, the time of a snapshot, and the time of a VM's start.
//!
//! The image has no fio, so the guest and its host both run the lab agent's disk load. The guest's
//! side includes its kernel, virtio and the VM exits besides the disk backend.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use api::ids::VolumeId;
use api::images::ImageKind;
use api::pools::SharedLun;
use api::vms::BootSpec;
use api::volumes::VolumePhase;
use rustix::fs::{FallocateFlags, fallocate};
use testbed::cluster::upload_guest;
use testbed::expect::secs;
use testbed::guest::{demonstration, initramfs_with};
use testbed::lab::KERNEL;
use testbed::runner::agent_binary;
use testbed::san::Protocol;

use super::fixture::{
    Fixture, LARGE_LUN, MAIN_LUN, POOL, SLOW, VM, create_pool, poll, settings, snapshot,
};
use super::guest::{self, VOLUME};
use super::metadata::{self, Metadata};
use crate::replicated::figures::{LOADS, ROUNDS, median, rate};

const LOAD_INITRD: &str = "load-initrd";
/// The part of the volume, and of the LUN, that the loads use.
const LOAD_MIB: u64 = 16;
/// The pool on the large LUN.
const LARGE: &str = "large";
/// The volume of which the large pool gets copies.
const TEMPLATE: &str = "filler";

/// Creates a VM whose guest has the lab agent.
async fn create_load_vm(fixture: &mut Fixture<'_>) -> Result<()> {
    let (host, name) = (fixture.host.clone(), fixture.hosts[0].name.clone());
    let (file, agent) = (fixture.lab.file(LOAD_INITRD), agent_binary()?);
    let archive = initramfs_with(&[], |_, tree| tree.file("lab-agent", 0o755, &agent))?;
    fs::write(&file, archive)?;
    let first = &fixture.lab.appliances()[0];
    upload_guest(first, &name).await?;
    first
        .upload_to(&name, LOAD_INITRD, ImageKind::Initrd, &file)
        .await?;
    let mut vm = demonstration(VM)?;
    if let BootSpec::Kernel { initrd, .. } = &mut vm.boot {
        *initrd = Some(LOAD_INITRD.parse()?);
    }
    host.api.vm_create(&vm).await?;
    host.ok(&format!(
        "volume create {VOLUME} --size {LOAD_MIB}M --from-image seed --pool {POOL}"
    ))?;
    host.ok(&format!("vm disk add {VM} {VOLUME}")).map(drop)
}

/// Returns the main LUN's multipath device, and the MiB at which its unallocated end begins.
fn unused_end(fixture: &mut Fixture<'_>) -> Result<(String, u64)> {
    let length = fs::metadata(fixture.san.file(MAIN_LUN))?.len();
    let first_mib = (length >> 20) - LOAD_MIB;
    let metadata = fixture.metadata()?;
    for (_, first, count) in metadata.volumes.iter().flat_map(|it| &it.segments) {
        let is_before = metadata.offset(first + count) <= first_mib << 20;
        ensure!(is_before, "the end of the LUN is allocated");
    }
    let agent = fixture.lab.appliances()[0].agent()?;
    let device = (0..32).map(|number| format!("dm-{number}")).find(|name| {
        let sectors = agent.read(&format!("/sys/block/{name}/size"));
        sectors.is_ok_and(|it| it.trim() == (length / 512).to_string())
    });
    Ok((device.context("no multipath device")?, first_mib))
}

/// Compares allocated parts of a guest's disk with the host's own access to the multipath device.
pub async fn throughput(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.remove_all().await?;
    create_load_vm(fixture).await?;
    let mut console = fixture.host.start_linux().await?;
    let fill = format!("dd if=/dev/urandom of=/dev/vda bs=1M count={LOAD_MIB} oflag=direct");
    console
        .run(&format!("{fill} iflag=fullblock"), SLOW)
        .await?;
    let (device, first_mib) = unused_end(fixture)?;

    let accelerator = fixture.lab.appliance()?.machine.accelerator();
    fixture.say(&format!("requests per second with {accelerator}"));
    for load in LOADS {
        let (mut on_host, mut in_guest) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            let agent = fixture.lab.appliances()[0].agent()?;
            let part = format!("{load} {first_mib} {LOAD_MIB}");
            on_host.push(rate(&agent.disk_load(&device, &part)?)?);
            let command = format!("/lab-agent disk-load /dev/vda {load}");
            in_guest.push(rate(&console.run(&command, SLOW).await?)?);
        }
        let percent = 100.0 * median(&mut in_guest) / median(&mut on_host);
        fixture.say(&format!(
            "{load}: host {on_host:.1?}, guest {in_guest:.1?}, ratio of medians {percent:.0} %"
        ));
    }
    Ok(())
}

async fn create_large_pool(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.remove_all().await?;
    fixture.export(LARGE_LUN, Protocol::Iscsi)?;
    let mut wanted = settings(&[LARGE_LUN]);
    // An earlier step may have left its datastore there.
    wanted.erase.clone_from(&wanted.luns);
    create_pool(&fixture.api(), LARGE, wanted).await?;
    let create = format!("volume create {VOLUME} --size 64M --from-image seed --pool {LARGE}");
    fixture.host.ok(&create).map(drop)
}

/// Counts the pauses of a guest that writes new data as fast as it can.
pub async fn extensions(fixture: &mut Fixture<'_>) -> Result<()> {
    const WRITTEN_MIB: u32 = 640;
    create_large_pool(fixture).await?;
    let host = fixture.host.clone();
    if host.api.image_get(KERNEL).await.is_err() {
        upload_guest(&fixture.lab.appliances()[0], &fixture.hosts[0].name).await?;
    }
    host.ok(&format!("volume resize {VOLUME} --size 4G"))?;
    host.api.vm_create(&demonstration(VM)?).await?;
    host.ok(&format!("vm disk add {VM} {VOLUME}"))?;
    let mut console = host.start_linux().await?;
    let pauses = async || -> Result<usize> {
        let log = host.api.system_logs(None).await?.items;
        Ok(log
            .iter()
            .filter(|it| it.message.contains("VM paused"))
            .count())
    };
    let (before, started) = (pauses().await?, Instant::now());
    let count = WRITTEN_MIB / 4;
    let dd = format!("dd if=/dev/zero of=/dev/vda bs=4M count={count} oflag=direct conv=fsync");
    console.run(&dd, secs(WRITTEN_MIB.into())).await?;
    let speed = f64::from(WRITTEN_MIB) / started.elapsed().as_secs_f64();
    let pauses = pauses().await?.saturating_sub(before);
    let allocated = host.ok(&format!("volume show {VOLUME}"))?;
    fixture.say(&format!(
        "{WRITTEN_MIB} MiB at {speed:.1} MiB/s: {pauses} pauses\n{allocated}"
    ));
    fixture.remove_other_pools().await
}

/// Times snapshots of a running VM whose disk has two sizes, from the request to the task's end.
pub async fn snapshots(fixture: &mut Fixture<'_>) -> Result<()> {
    create_large_pool(fixture).await?;
    guest::create_vm(fixture, false).await?;
    fixture.host.start_vm().await?;
    let api = fixture.api();
    for gib in [1, 64] {
        let resize = format!("volume resize {VOLUME} --size {gib}G");
        fixture.host.ok(&resize)?;
        let mut seconds = Vec::new();
        for round in 0..ROUNDS {
            let (request, started) = (snapshot(&format!("s{gib}-{round}"))?, Instant::now());
            let accepted = api.vm_snapshot_take(VM, &request).await?;
            api.task_wait(accepted.task, SLOW).await?;
            seconds.push(started.elapsed().as_secs_f64());
        }
        fixture.say(&format!("snapshots of {gib} GiB: {seconds:.2?} s"));
    }
    fixture.remove_other_pools().await
}

/// Adds copies of a volume to the detached datastore until it has `count` volumes. Creating them
/// one by one would take an emulated host more than an hour.
fn multiply(fixture: &Fixture<'_>, template: VolumeId, count: usize) -> Result<()> {
    let lun = fixture.san.file(LARGE_LUN);
    let metadata = Metadata::read(lun)?;
    let original = *metadata.of(template).first().context("no template")?;
    let [(_, first, extents)] = &original.segments[..] else {
        bail!("the template has several segments: {original:?}");
    };
    let file = File::options().read(true).write(true).open(lun)?;
    // An empty image consists of its first few clusters.
    let mut image = vec![0; 1 << 20];
    file.read_exact_at(&mut image, metadata.offset(*first))?;
    let pages = image.chunks(4096).zip((0_u64..).step_by(4096));
    let pages = Vec::from_iter(pages.filter(|(page, _)| page.iter().any(|byte| *byte != 0)));

    let segments = metadata.volumes.iter().flat_map(|it| &it.segments);
    let ends = segments.map(|(_, first, count)| first + count);
    let mut next = ends.max().unwrap_or(0);
    let (id, mut added) = (template.to_string(), String::new());
    for number in metadata.volumes.len()..count {
        // A hole reads as zeros, but an earlier datastore may have left data.
        let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        fallocate(&file, punch, metadata.offset(next), 1 << 20)?;
        for (page, at) in &pages {
            file.write_all_at(page, metadata.offset(next) + at)?;
        }
        added += &original
            .copy_at(next, number)
            .replace(&id, &format!("{number:08x}{}", &id[8..]))
            .replace(&format!("={TEMPLATE}"), &format!("={TEMPLATE}-{number}"));
        next += extents;
    }
    ensure!(next <= metadata.extents, "the LUN is too small");
    metadata::replace(lun, &metadata.text_with(&added)?)
}

/// Returns the median seconds from a request to start the VM until its vCPUs run.
async fn time_starts(fixture: &Fixture<'_>, count: usize) -> Result<f64> {
    let (api, started) = (fixture.api(), Instant::now());
    let wanted = SharedLun {
        attach: true,
        ..settings(&[LARGE_LUN])
    };
    create_pool(&api, LARGE, wanted).await?;
    poll("all volumes are recovered", async || {
        let volumes = api.volume_list().await?.items;
        let ready = volumes.iter().filter(|it| it.phase == VolumePhase::Ready);
        let ready = ready.count();
        ensure!(ready == count, "{ready} of {} are ready", volumes.len());
        Ok(())
    })
    .await?;
    let elapsed = started.elapsed();
    fixture.say(&format!("attaching {count} volumes took {elapsed:.1?}"));
    guest::create_vm(fixture, false).await?;
    let mut seconds = Vec::new();
    for _ in 0..ROUNDS {
        // Lets the host finish the work that the last change has caused.
        tokio::time::sleep(secs(5)).await;
        let started = Instant::now();
        api.task_wait(api.vm_start(VM).await?.task, SLOW).await?;
        seconds.push(started.elapsed().as_secs_f64());
        fixture.host.kill_vm().await?;
    }
    fixture.say(&format!("starts with {count} volumes: {seconds:.2?} s"));
    fixture.host.ok(&format!("vm delete {VM} --purge"))?;
    Ok(median(&mut seconds))
}

/// Compares the start of a VM in a datastore of 10 volumes and in one of 1,000.
pub async fn starts(fixture: &mut Fixture<'_>) -> Result<()> {
    create_large_pool(fixture).await?;
    let create = format!("volume create {TEMPLATE} --size 1M --pool {LARGE}");
    fixture.host.ok(&create)?;
    let template = fixture.api().volume_get(TEMPLATE).await?.id;
    let mut medians = Vec::new();
    for count in [10, 1000] {
        fixture.remove_other_pools().await?;
        multiply(fixture, template, count)?;
        medians.push(time_starts(fixture, count).await?);
    }
    let ratio = medians[1] / medians[0];
    fixture.say(&format!("ratio of the medians: {ratio:.2}"));
    fixture.remove_other_pools().await
}
