//! Compares a guest's disk with the host's own access to the same mapped RBD device.
//!
//! The image has no fio, so both sides run the lab agent's disk load. The guest's side includes its
//! kernel, virtio and the VM exits besides the disk backend, whose share is therefore at least the
//! printed one.

use std::fs;

use anyhow::{Context, Result, ensure};
use api::images::ImageKind;
use api::vms::BootSpec;
use testbed::cluster::upload_guest;
use testbed::guest::{demonstration, initramfs_with};
use testbed::runner::agent_binary;

use super::fixture::{Fixture, POOL, SLOW, VM};

const LOAD_INITRD: &str = "load-initrd";
const VOLUME_MIB: u64 = 32;
pub const ROUNDS: usize = 3;
/// Direction, pattern, request bytes, threads and seconds.
pub const LOADS: [&str; 4] = [
    "write sequential 1048576 2 8",
    "read sequential 1048576 2 8",
    "write random 4096 8 8",
    "read random 4096 8 8",
];

pub async fn measure(fixture: &mut Fixture<'_>) -> Result<()> {
    fixture.remove_vm().await?;
    let host = fixture.host.clone();
    let id = create_vm(fixture).await?;
    let mut guest = host.start_linux().await?;
    let agent = fixture.agent(0)?;
    let mapping = (0..16).find(|number| {
        let name = agent.read(&format!("/sys/bus/rbd/devices/{number}/name"));
        name.is_ok_and(|name| name.trim().ends_with(&id))
    });
    let mapping = mapping.context("the first host has not mapped the volume")?;
    let device = format!("rbd{mapping}");
    // Reads of unallocated objects would move no data.
    let fill = format!("dd if=/dev/zero of=/dev/vda bs=1M count={VOLUME_MIB} oflag=direct");
    guest.run(&fill, SLOW).await?;

    let accelerator = fixture.lab.appliance()?.machine.accelerator();
    fixture.say(&format!("requests per second with {accelerator}"));
    for load in LOADS {
        let (mut on_host, mut in_guest) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            on_host.push(rate(&fixture.agent(0)?.disk_load(&device, load)?)?);
            let command = format!("/lab-agent disk-load /dev/vda {load}");
            in_guest.push(rate(&guest.run(&command, SLOW).await?)?);
        }
        let percent = 100.0 * median(&mut in_guest) / median(&mut on_host);
        fixture.say(&format!(
            "{load}: host {on_host:.1?}, guest {in_guest:.1?}, ratio of medians {percent:.0} %"
        ));
    }
    Ok(())
}

/// Creates a VM whose guest has the lab agent, and returns the ID of its volume.
async fn create_vm(fixture: &mut Fixture<'_>) -> Result<String> {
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
    vm.host = Some(host.name.parse()?);
    if let BootSpec::Kernel { initrd, .. } = &mut vm.boot {
        *initrd = Some(LOAD_INITRD.parse()?);
    }
    host.api.vm_create(&vm).await?;
    // The guest would format and mount a blank disk.
    host.ok(&format!(
        "volume create scratch --size {VOLUME_MIB}M --from-image seed --pool {POOL}"
    ))?;
    host.ok(&format!("vm disk add {VM} scratch"))?;
    Ok(host.api.volume_get("scratch").await?.id.to_string())
}

pub fn rate(output: &str) -> Result<f64> {
    let rate = output.trim().parse::<f64>();
    let rate = rate.with_context(|| format!("the load printed {output:?}"))?;
    ensure!(rate > 0.0, "no request completed");
    Ok(rate)
}

pub fn median(samples: &mut [f64]) -> f64 {
    samples.sort_by(f64::total_cmp);
    samples[samples.len() / 2]
}
