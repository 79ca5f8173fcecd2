//! Boots the complete appliance on an Intel CPU, and uses a VM through the API.

use std::time::Instant;

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::images::{ImageFormat, ImageKind};
use api::users::Secret;

use super::machine::{Cpu, Machine, MachineConfig};
use crate::artifacts::{self, dist};
use crate::console::Facts;
use crate::expect::{eventually, secs};
use crate::guest::{self, GuestConsole};
use crate::lab::{self, BOOT, INITRD, KERNEL, Lab};
use crate::machine::free_ports;
use crate::media;
use crate::serial::{COLUMNS, ROWS};

/// The logs stay in `target/lab/intel/`.
pub(crate) fn boots_and_runs_a_vm(cpu: Cpu) -> Result<()> {
    let lab = Lab::new("intel")?;
    let disk = lab.file("disk.raw");
    media::copy(&dist("limiquantix.raw")?, &disk)?;
    let (_, port) = free_ports(&[443], None)?.pop().context("no port")?;
    let config = MachineConfig {
        cpu,
        kernel: &dist("vmlinux")?,
        initrd: &artifacts::initrd()?,
        arguments: &lab::direct_arguments(&disk)?,
        disk: &disk,
        https_port: Some(port),
    };
    let mut machine = config.start(lab.folder())?;
    let facts = read_console(&mut machine)?;
    tokio::runtime::Runtime::new()?.block_on(async {
        let api = Client::https(&format!("127.0.0.1:{port}"), facts.fingerprint.parse()?)?;
        let is_ready = async || Ok(api.health_get().await?.ready.then_some(()));
        eventually("the API is ready", BOOT, is_ready).await?;
        let api = api.with_reply_within(BOOT);
        let access = lab::set_up(&api, facts).await?;
        run_vm(&api.with_token(Secret(access.token))).await
    })
}

fn read_console(machine: &mut Machine) -> Result<Facts> {
    let mut terminal = vt100::Parser::new(ROWS, COLUMNS, 0);
    let deadline = Instant::now() + secs(1200);
    loop {
        let bytes = machine.read()?;
        terminal.process(&bytes);
        let screen = terminal.screen().contents();
        if !bytes.is_empty()
            && let Some(facts) = Facts::read(&screen)?
        {
            return Ok(facts);
        }
        ensure!(Instant::now() < deadline, "no setup token in\n{screen}");
    }
}

async fn run_vm(api: &Client) -> Result<()> {
    for (name, kind, file) in [
        (KERNEL, ImageKind::Kernel, "guest/vmlinuz"),
        (INITRD, ImageKind::Initrd, "guest/initrd"),
    ] {
        lab::send_image(api, None, name, kind, ImageFormat::Raw, &dist(file)?).await?;
    }
    let vm = api.vm_create(&guest::demonstration("intel")?).await?;
    guest::start_in_time(api, vm.id).await?;
    let mut console = GuestConsole::open(api, vm.id).await?;
    console.ready(BOOT).await?;
    let cpu = console.run("cat /proc/cpuinfo", BOOT).await?;
    ensure!(
        cpu.contains("GenuineIntel") && cpu.contains(" avx2 "),
        "{cpu}"
    );
    console.line("poweroff -f").await?;
    guest::powered_off(api, vm.id).await
}
