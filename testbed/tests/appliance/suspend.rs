//! VMs that are suspended to disk and go on where they were.

use std::time::{Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::ids::VmId;
use api::units::Mib;
use api::vms::{Vm, VmPhase, VmUpdate};
use api::{ErrorCode, FaultCode};
use testbed::expect::{eventually, refused, secs};
use testbed::guest::{GuestConsole, Ready, demonstration_with_disk, phase, start};
use testbed::lab::lab_test;

/// Extends the PCR for debugging by 32 sevens (TPM2_PCR_Extend).
const MEASURE: &str = "8002000000410000018200000010\
    0000000940000009000000000000000001000b\
    0707070707070707070707070707070707070707070707070707070707070707";
/// Says 0 if it has been, and 1 if it has not.
const MEASURED: &str = "grep -qv '^0*$' /sys/class/tpm/tpm0/pcr-sha256/16; echo $?";

/// A VM with a disk, a NIC and a TPM that counts in memory, and has written what its disk does not have yet.
async fn counting(api: &Client) -> Result<(Vm, Ready)> {
    let mut wanted = demonstration_with_disk(api, "web").await?;
    wanted.tpm = Some(true);
    let vm = start(api, &wanted).await?;
    let mut console = GuestConsole::open(api, vm.id).await?;
    let ready = console.ready(secs(180)).await?;
    let count = "(i=0; while true; do i=$((i+1)); echo $i >/tmp/count; sleep 0.2; done) & true";
    console.run(count, secs(30)).await?;
    console
        .run(
            "dd if=/dev/urandom of=/tmp/bytes bs=64k count=64 && cp /tmp/bytes /data/bytes",
            secs(60),
        )
        .await?;
    Ok((vm, ready))
}

async fn count(console: &mut GuestConsole) -> Result<u64> {
    let said = console.run("cat /tmp/count", secs(60)).await?;
    said.parse().with_context(|| format!("{said:?}"))
}

async fn suspend(api: &Client, vm: VmId) -> Result<()> {
    let suspended = api.vm_suspend(vm).await?;
    api.task_wait(suspended.task, secs(120)).await?;
    phase(api, vm, VmPhase::Suspended, secs(10)).await?;
    Ok(())
}

/// How many seconds the guest's clock is behind ours. An appliance that was resumed is itself behind.
async fn behind(console: &mut GuestConsole) -> Result<i64> {
    let date: i64 = console.run("date +%s", secs(30)).await?.parse()?;
    let here = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    Ok(i64::try_from(here)? - date)
}

/// It is the same run of the guest: what it had in memory is there, it counts on, and its disk is right. How many seconds its clock is
/// behind ours.
async fn goes_on(api: &Client, vm: VmId, counted: u64) -> Result<i64> {
    let started = api.vm_start(vm).await?;
    api.task_wait(started.task, secs(180)).await?;
    let mut console = GuestConsole::open(api, vm).await?;
    let now = count(&mut console).await?;
    ensure!(now >= counted, "it counted to {counted}, and now to {now}");
    let wait = format!(
        "until [ $(cat /tmp/count) -gt {} ]; do sleep 0.2; done",
        now + 2
    );
    console.run(&wait, secs(60)).await?;
    let compare = "sync && echo 3 >/proc/sys/vm/drop_caches && cmp /tmp/bytes /data/bytes";
    console.run(compare, secs(60)).await?;
    behind(&mut console).await
}

#[test]
fn a_suspended_vm_frees_its_memory_and_goes_on_where_it_was() -> Result<()> {
    let name = "a_suspended_vm_frees_its_memory_and_goes_on_where_it_was";
    lab_test(name, async |lab| {
        let appliance = lab.prepared().await?;
        let api = appliance.api.clone();
        let (vm, ready) = counting(&api).await?;
        let mut console = GuestConsole::open(&api, vm.id).await?;
        let counted = count(&mut console).await?;
        let before = behind(&mut console).await?;
        ensure!(console.run(MEASURED, secs(30)).await? == "1");
        console.tpm(MEASURE).await?;
        ensure!(console.run(MEASURED, secs(30)).await? == "0");
        suspend(&api, vm.id).await?;
        ensure!(api.system_get().await?.memory_promised == Mib(0));
        let processes = appliance.agent()?.processes_with("hostd vmm")?;
        ensure!(processes.is_empty(), "{processes:?}");
        let smaller = VmUpdate {
            memory: Some(Mib(128)),
            ..VmUpdate::default()
        };
        refused(api.vm_update(vm.id, &smaller).await, ErrorCode::WrongPhase)?;

        let after = goes_on(&api, vm.id, counted).await?;
        ensure!(
            after.abs_diff(before) < 10,
            "its clock was {before} s behind, and now {after} s"
        );
        // It did not wait for all of its memory.
        let metrics = api.metrics_get().await?;
        let waits = "lqx_vm_memory_waits_total{vm=\"web\"} ";
        let waits = metrics.lines().find_map(|line| line.strip_prefix(waits));
        ensure!(waits.is_some_and(|waits| waits != "0"), "{waits:?}");
        let mut console = GuestConsole::open(&api, vm.id).await?;
        let measured = console.run(MEASURED, secs(30)).await?;
        ensure!(measured == "0", "its TPM has forgotten what was measured");
        let agent = appliance.agent()?;
        agent.ping(&ready.address)?;
        let echo = agent.tcp(&format!("{}:7", ready.address), "over the bridge and back")?;
        ensure!(echo == "over the bridge and back", "{echo}");

        // Dropped instead: the next start is a boot, and its disk has seen one more.
        suspend(&api, vm.id).await?;
        let killed = api.vm_kill(vm.id).await?;
        api.task_wait(killed.task, secs(30)).await?;
        let started = api.vm_start(vm.id).await?;
        api.task_wait(started.task, secs(180)).await?;
        let mut console = GuestConsole::open(&api, vm.id).await?;
        ensure!(console.ready(secs(180)).await?.boots == ready.boots + 1);
        Ok(())
    })
}

#[test]
#[ignore = "on request: `make testbed ONLY=a_vm_without_room`"]
fn a_vm_without_room_is_not_suspended_and_waits_with_what_it_writes() -> Result<()> {
    let name = "a_vm_without_room_is_not_suspended_and_waits_with_what_it_writes";
    lab_test(name, async |lab| {
        let appliance = lab.prepared().await?;
        let api = appliance.api.clone();
        let (vm, _) = counting(&api).await?;
        let mut console = GuestConsole::open(&api, vm.id).await?;
        let counted = count(&mut console).await?;
        appliance.agent()?.fill("/data/lab-filler", 8)?;
        let asked = api.vm_suspend(vm.id).await?;
        let failed = api.task_wait(asked.task, secs(120)).await.err();
        let failed = format!(
            "{:?}",
            failed.context("there was no room, and it was suspended")?
        );
        ensure!(failed.contains("No space left"), "{failed}");
        phase(&api, vm.id, VmPhase::Running, secs(30)).await?;
        let now = count(&mut console).await?;
        ensure!(now > counted, "it stands at {now}");

        // What it writes finds no room either: it stands, and nothing is lost.
        let write = "for i in 1 2 3 4 5 6 7 8; do cat /tmp/bytes; done >/data/much && sync && rm /data/bytes; echo written-$?";
        console.line(write).await?;
        eventually("it stands", secs(120), async || {
            let condition = api.vm_get(vm.id).await?.condition;
            Ok(condition.filter(|condition| condition.code == FaultCode::NoRoom))
        })
        .await?;
        appliance.agent()?.remove("/data/lab-filler")?;
        console.wait_for(r"written-0\s", secs(120)).await?;
        eventually("it is well again", secs(30), async || {
            Ok(api.vm_get(vm.id).await?.condition.is_none().then_some(()))
        })
        .await?;
        let compare = "echo 3 >/proc/sys/vm/drop_caches && head -c 4194304 /data/much | cmp - /tmp/bytes && tail -c 4194304 /data/much | cmp - /tmp/bytes";
        console.run(compare, secs(60)).await?;
        Ok(())
    })
}

#[test]
fn a_suspended_vm_outlives_a_power_cut() -> Result<()> {
    lab_test("a_suspended_vm_outlives_a_power_cut", async |lab| {
        let api = lab.prepared().await?.api.clone();
        let disk = lab.file("disk.raw");
        let (vm, _) = counting(&api).await?;
        let mut console = GuestConsole::open(&api, vm.id).await?;
        let counted = count(&mut console).await?;
        suspend(&api, vm.id).await?;
        let since = Instant::now();
        let access = lab.cut_power()?;

        let api = lab.boot_again(&disk, access).await?.api.clone();
        phase(&api, vm.id, VmPhase::Suspended, secs(60)).await?;
        let away = since.elapsed().as_secs();
        let off = goes_on(&api, vm.id, counted).await?.unsigned_abs();
        ensure!(off * 3 < away, "{off} s after {away} s");
        Ok(())
    })
}
