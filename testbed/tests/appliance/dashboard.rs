//! The embedded dashboard in a real browser, and the history of a real guest.

use std::time::Instant;

use anyhow::{Result, ensure};
use api::images::ImageKind;
use api::monitoring::History;
use api::vms::VmPhase;
use testbed::artifacts::GuestKernel;
use testbed::browser::playwright;
use testbed::expect::secs;
use testbed::guest::{GuestConsole, LOAD_DRIVERS, demonstration_with_disk, initramfs_with, start};
use testbed::lab::{ADMIN, lab_test};
use testbed::modules::Modules;

#[test]
fn the_wizard_creates_a_vm_with_working_consoles() -> Result<()> {
    lab_test("the_wizard_creates_a_vm", async |lab| {
        let (kernel, initrd) = (GuestKernel::debian()?, lab.file("initrd"));
        std::fs::write(&initrd, initramfs_with_display(&kernel)?)?;
        let host = lab.prepared().await?;
        host.upload("kernel", ImageKind::Kernel, &kernel.kernel)
            .await?;
        host.upload("initrd", ImageKind::Initrd, &initrd).await?;
        let status = tokio::process::Command::from(playwright("test:appliance"))
            .env("LQX_URL", format!("https://{}", host.address()?))
            .env("LQX_USER", ADMIN)
            .env("LQX_PASSWORD", &host.access.password)
            .env(
                "LQX_GUEST_CMDLINE",
                "console=ttyS0 quiet no_timer_check rdinit=/lab/init",
            )
            .kill_on_drop(true)
            .status()
            .await?;
        ensure!(status.success(), "Playwright failed ({status})");
        ensure!(host.api.vm_get("wizard").await?.phase == VmPhase::Running);
        Ok(())
    })
}

#[test]
fn guest_load_is_recorded_and_survives_a_host_shutdown() -> Result<()> {
    lab_test("guest_load_is_recorded", async |lab| {
        let api = lab.prepared().await?.api.clone();
        let vm = start(&api, &demonstration_with_disk(&api, "web").await?).await?;
        let mut console = GuestConsole::open(&api, vm.id).await?;
        console.ready(secs(180)).await?;
        let load = "dd if=/dev/zero of=/data/load bs=64k count=16 conv=fsync; ping -c1 10.77.0.1";
        let deadline = Instant::now() + secs(60);
        loop {
            console.run(load, secs(60)).await?;
            let histories = [
                api.vm_history(vm.id, 600).await?,
                api.host_history(vm.host, 600).await?,
            ];
            if histories.iter().all(shows_load) {
                break;
            }
            ensure!(Instant::now() < deadline, "{histories:?}");
        }
        api.task_wait(api.vm_kill(vm.id).await?.task, secs(60))
            .await?;
        drop((console, api));

        let access = lab.press_power_button(secs(120))?;
        let host = lab.boot_again(&lab.file("disk.raw"), access).await?;
        let history = host.api.vm_history(vm.id, 30 * 86_400).await?;
        ensure!(shows_load(&history), "{history:?}");
        Ok(())
    })
}

fn initramfs_with_display(kernel: &GuestKernel) -> Result<Vec<u8>> {
    let drivers = Modules::read(&kernel.modules)?.closure(&[
        "virtio_pci",
        "virtio_blk",
        "virtio_net",
        "bochs",
    ]);
    initramfs_with(&[], |_, tree| {
        for (number, file) in drivers.iter().enumerate() {
            tree.file(&format!("lab/drivers/{number:02}"), 0o644, file)?;
        }
        tree.bytes(
            "lab/init",
            0o755,
            format!("#!/bin/sh\n{LOAD_DRIVERS}\nexec /init\n"),
        )
    })
}

fn shows_load(history: &History) -> bool {
    [
        (&history.cpu_percent, 1.0),
        (&history.memory_bytes, 20e6),
        (&history.disk_write_bytes_per_second, 1e3),
        (&history.network_receive_bytes_per_second, 0.0),
        (&history.network_transmit_bytes_per_second, 0.0),
    ]
    .iter()
    .all(|(series, least)| series.iter().flatten().any(|value| value > least))
}
