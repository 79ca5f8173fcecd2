//! A guest that works on while its VM gets one new process after the other, and is suspended again and again.

use std::time::Duration;

use anyhow::{Result, ensure};
use api::client::Client;
use api::ids::VmId;
use api::vms::VmPhase;
use testbed::expect::secs;
use testbed::guest::{GuestConsole, demonstration_with_disk, phase, start};
use testbed::lab::lab_test_within;

/// Writes a file to its disk, reads it from there and compares it, without a pause.
const WORK: &str = "dd if=/dev/urandom of=/tmp/bytes bs=64k count=16 2>/dev/null; (i=0; while cp /tmp/bytes /data/copy && sync /data/copy && \
    dd if=/data/copy bs=64k iflag=direct 2>/dev/null | cmp -s - /tmp/bytes; do i=$((i+1)); echo $i >/tmp/new; mv /tmp/new /tmp/done; done; touch /tmp/broken) & true";

/// Writes to its memory and compares that, and has large packets go to its host and back.
const MORE_WORK: &str = "(while cp /tmp/bytes /tmp/copy && cmp -s /tmp/bytes /tmp/copy; do sleep 1; done; touch /tmp/broken) & \
    (while true; do ping -q -i 0.5 -s 8000 10.77.0.1 >/dev/null 2>&1; done) & true";

/// It does more than it had done, and nothing was wrong.
async fn works(api: &Client, vm: VmId) -> Result<()> {
    let mut console = GuestConsole::open(api, vm).await?;
    let more = "now=$(cat /tmp/done); until [ -e /tmp/broken ] || [ $(cat /tmp/done) -gt $now ]; do sleep 0.1; done; [ -e /tmp/broken ] && echo broken; true";
    let broken = console.run(more, secs(120)).await?;
    ensure!(
        broken.is_empty(),
        "what it read is not what it wrote: {broken}"
    );
    Ok(())
}

#[test]
#[ignore = "takes minutes"]
fn live_upgrades_and_suspensions_harm_no_byte() -> Result<()> {
    upgrade_and_suspend("upgrades", 3)
}

#[test]
#[ignore = "a soak test"]
fn soak_a_hundred_live_upgrades_and_suspensions() -> Result<()> {
    upgrade_and_suspend("upgrades_soak", 100)
}

fn upgrade_and_suspend(name: &str, cycles: usize) -> Result<()> {
    lab_test_within(name, secs(7200), async |lab| {
        let api = lab.prepared().await?.api.clone();
        let mut wanted = demonstration_with_disk(&api, "web").await?;
        wanted.tpm = Some(true);
        let vm = start(&api, &wanted).await?.id;
        let mut console = GuestConsole::open(&api, vm).await?;
        let echo = format!("{}:7", console.ready(secs(180)).await?.address);
        console.run(WORK, secs(60)).await?;
        console.run(MORE_WORK, secs(60)).await?;
        let sum = console.run("sha256sum </tmp/bytes", secs(60)).await?;
        console
            .run("until [ -e /tmp/done ]; do sleep 0.1; done", secs(60))
            .await?;

        let mut pauses = Vec::new();
        for _ in 0..cycles {
            let renewed = api.vm_renew(vm).await?;
            pauses.push(Duration::from_micros(renewed.pause_us));
            works(&api, vm).await?;
        }
        pauses.sort();
        println!(
            "{cycles} new processes: its guest stood for {:.0?}, half of the times for {:.0?}, and never for more than {:.0?}",
            pauses.iter().sum::<Duration>() / cycles as u32,
            pauses[cycles / 2],
            pauses[cycles - 1],
        );
        for _ in 0..cycles {
            let suspended = api.vm_suspend(vm).await?;
            api.task_wait(suspended.task, secs(120)).await?;
            phase(&api, vm, VmPhase::Suspended, secs(10)).await?;
            let started = api.vm_start(vm).await?;
            api.task_wait(started.task, secs(180)).await?;
            works(&api, vm).await?;
        }
        let mut console = GuestConsole::open(&api, vm).await?;
        let compare = "echo 3 >/proc/sys/vm/drop_caches; cat /sys/class/tpm/tpm0/tpm_version_major; dmesg | grep -c 'I/O error\\|lockup'";
        let said = console.run(&format!("{compare}; true"), secs(60)).await?;
        ensure!(said.split_whitespace().eq(["2", "0"]), "{said}");
        ensure!(console.run("sha256sum </tmp/bytes", secs(60)).await? == sum);
        ensure!(lab.appliance()?.agent()?.tcp(&echo, &sum)? == sum);
        Ok(())
    })
}
