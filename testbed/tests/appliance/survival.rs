//! Deaths and power cuts: what must live on does, and nothing that was acknowledged is lost.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::ErrorCode;
use api::client::{Client, ClientError};
use api::ids::VmId;
use api::units::Mib;
use api::vms::{Vm, VmExit, VmPhase, VmRenewed};
use api::volumes::{VolumeCreate, VolumePhase};
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, demonstration, demonstration_with_disk, phase, start};
use testbed::lab::{Appliance, Lab, lab_test, lab_test_within};

/// The process id of the daemon, and of each VM's process.
pub(crate) fn daemon(appliance: &mut Appliance) -> Result<i32> {
    let found = appliance.agent()?.processes_with("hostd daemon")?;
    ensure!(found.len() == 1, "daemons: {found:?}");
    Ok(found[0].pid)
}

fn vm_processes(appliance: &mut Appliance) -> Result<Vec<i32>> {
    let found = appliance.agent()?.processes_with("hostd vmm")?;
    Ok(found.iter().map(|process| process.pid).collect())
}

fn console_processes(appliance: &mut Appliance) -> Result<Vec<i32>> {
    let found = appliance.agent()?.processes_with("console --tty")?;
    Ok(found.iter().map(|process| process.pid).collect())
}

/// A restarted daemon leaves the surviving host consoles alone, and replaces a console that exits.
async fn check_consoles_are_adopted(appliance: &mut Appliance, survivors: &[i32]) -> Result<()> {
    let log = appliance.api.system_logs(None).await?.items;
    let exits = log
        .iter()
        .filter(|it| it.message.contains("the console exited"));
    ensure!(exits.count() == 0, "a second console was started");
    ensure!(console_processes(appliance)? == survivors);
    let killed = *survivors.first().context("no console is running")?;
    appliance.agent()?.kill(killed)?;
    eventually("the console is replaced", secs(60), async || {
        let now = console_processes(appliance)?;
        Ok((now.len() == survivors.len() && !now.contains(&killed)).then_some(()))
    })
    .await
}

/// The daemon stands still: init ends it and starts it again, the guest has noticed nothing, and the new daemon takes it over.
#[test]
fn a_guest_outlives_its_daemon() -> Result<()> {
    lab_test("a_guest_outlives_its_daemon", async |lab| {
        let appliance = lab.prepared().await?;
        let api = appliance.api.clone();
        let vm = start(&api, &demonstration_with_disk(&api, "web").await?).await?;
        let mut console = GuestConsole::open(&api, vm.id).await?;
        console.ready(secs(180)).await?;
        console.run("echo alive >/tmp/mark", secs(30)).await?;
        let before = vm_processes(appliance)?;
        ensure!(!before.is_empty(), "no vm process is to be seen");
        let old = daemon(appliance)?;
        let consoles = console_processes(appliance)?;

        appliance.agent()?.freeze(old, true)?;
        eventually("init starts the daemon again", secs(120), async || {
            Ok(daemon(appliance).ok().filter(|new| *new != old))
        })
        .await?;
        appliance.ready(secs(120)).await?;

        ensure!(
            vm_processes(appliance)? == before,
            "the vm's process is another one"
        );
        let adopted = phase(&api, vm.id, VmPhase::Running, secs(60)).await?;
        ensure!(adopted.generation == vm.generation, "it was started anew");
        // The same guest, by the same kernel's memory; and its console works again, scrollback and all.
        let mut console = GuestConsole::open(&api, vm.id).await?;
        console
            .ready(secs(30))
            .await
            .context("the scrollback from power-on")?;
        let said = console.run("cat /tmp/mark", secs(30)).await?;
        ensure!(said == "alive", "{said:?}");
        // It gets a process of the new daemon's, and who looks at its console stays there.
        let VmRenewed { pause_us } = api.vm_renew(vm.id).await?;
        println!("its guest stood for {pause_us} us");
        let after = vm_processes(appliance)?;
        ensure!(after.len() == 1 && after != before, "{before:?} {after:?}");
        let said = console.run("cat /tmp/mark", secs(60)).await?;
        ensure!(said == "alive", "{said:?}");
        // The new daemon is in charge of it.
        let stop = api.vm_stop(vm.id).await?;
        api.task_wait(stop.task, secs(120)).await?;
        phase(&api, vm.id, VmPhase::Stopped, secs(10)).await?;
        check_consoles_are_adopted(appliance, &consoles).await
    })
}

/// A VM's process is killed: that VM says so, its neighbour has noticed nothing, and the daemon neither.
#[test]
#[ignore = "on request: `make testbed ONLY=a_vm_process_dies`"]
fn a_vm_process_dies_alone() -> Result<()> {
    lab_test("a_vm_process_dies_alone", async |lab| {
        let appliance = lab.prepared().await?;
        let api = appliance.api.clone();
        let victim = start(&api, &demonstration("victim")?).await?;
        let processes = vm_processes(appliance)?;
        let neighbour = start(&api, &demonstration("neighbour")?).await?;
        let mut console = GuestConsole::open(&api, neighbour.id).await?;
        console.ready(secs(240)).await?;
        let hostd = daemon(appliance)?;

        for process in processes {
            appliance.agent()?.kill(process)?;
        }
        let dead = phase(&api, victim.id, VmPhase::Failed, secs(60)).await?;
        ensure!(
            matches!(dead.last_exit, Some(VmExit::ProcessDied { .. })),
            "{:?}",
            dead.last_exit
        );
        let condition = dead.condition.context("it does not say why")?;
        ensure!(
            !condition.cause.is_empty() && !condition.next.is_empty(),
            "{condition:?}"
        );

        let said = console.run("echo still here", secs(30)).await?;
        ensure!(said == "still here", "{said:?}");
        ensure!(api.vm_get(neighbour.id).await?.phase == VmPhase::Running);
        ensure!(daemon(appliance)? == hostd, "the daemon is another one");
        // And it can be started again.
        let again = api.vm_start(victim.id).await?;
        api.task_wait(again.task, secs(180)).await?;
        Ok(())
    })
}

/// The plug is pulled while volumes are being made: every one that was acknowledged is there afterwards.
#[test]
fn a_power_cut_loses_nothing_acknowledged() -> Result<()> {
    lab_test("a_power_cut_loses_nothing_acknowledged", async |lab| {
        let api = lab.prepared().await?.api.clone();
        let disk = lab.file("disk.raw");
        let writer = tokio::spawn(async move {
            let mut acknowledged = Vec::new();
            for number in 0.. {
                let name = format!("v{number}");
                let request = VolumeCreate {
                    name: name.parse().expect("a name"),
                    size: Mib(1),
                    from_image: None,
                    cloning: Default::default(),
                    host: None,
                    pool: None,
                    local: false,
                    kind: Default::default(),
                    for_vm: None,
                    encrypted: false,
                };
                match api.volume_create(&request).await {
                    Ok(made) => acknowledged.push((name, made.object.id)),
                    Err(ClientError::Refused { error, .. })
                        if error.code != ErrorCode::Unavailable =>
                    {
                        return Err(anyhow::anyhow!("volume {name} was refused: {error}"));
                    }
                    // The cut.
                    Err(_) => break,
                }
            }
            Ok(acknowledged)
        });
        let started = Instant::now();
        let seen = lab.appliance()?.api.clone();
        eventually("some volumes are agreed", secs(60), async || {
            Ok(Some(()).filter(|()| started.elapsed() > secs(3)))
        })
        .await?;
        ensure!(
            !seen.volume_list().await?.items.is_empty(),
            "nothing was written before the cut"
        );
        let access = lab.cut_power()?;
        let acknowledged = writer.await??;
        ensure!(
            acknowledged.len() >= 3,
            "only {} were acknowledged before the cut",
            acknowledged.len()
        );

        let api = lab.boot_again(&disk, access).await?.api.clone();
        let there = api.volume_list().await?.items;
        for (name, id) in &acknowledged {
            ensure!(
                there.iter().any(|volume| volume.id == *id),
                "volume {name} was acknowledged and is gone"
            );
        }
        println!(
            "{} volumes acknowledged before the cut, all there",
            acknowledged.len()
        );
        // What had been promised is also made true, or said to have failed.
        eventually("each volume is ready", secs(120), async || {
            let all = api.volume_list().await?.items;
            Ok(Some(()).filter(|()| all.iter().all(|volume| volume.phase == VolumePhase::Ready)))
        })
        .await
    })
}

/// A VM with a disk that starts with its host, up.
async fn starts_with_its_host(api: &Client) -> Result<(Vm, GuestConsole)> {
    let mut request = demonstration_with_disk(api, "web").await?;
    request.autostart = true;
    let vm = start(api, &request).await?;
    let mut console = GuestConsole::open(api, vm.id).await?;
    console.ready(secs(180)).await?;
    Ok((vm, console))
}

/// At its second boot, the guest's disk has what was put onto it at the first.
async fn note_is_kept(api: &Client, vm: VmId) -> Result<()> {
    let mut console = GuestConsole::open(api, vm).await?;
    ensure!(
        console.ready(secs(180)).await?.boots == 2,
        "the guest's disk forgot a boot"
    );
    let said = console.run("cat /data/note", secs(30)).await?;
    ensure!(said == "kept", "{said:?}");
    Ok(())
}

/// A VM that is to start with its host does so after a power cut, with its disk.
#[test]
fn a_vm_comes_back_after_a_power_cut() -> Result<()> {
    lab_test("a_vm_comes_back_after_a_power_cut", async |lab| {
        let api = lab.prepared().await?.api.clone();
        let disk = lab.file("disk.raw");
        let (vm, mut console) = starts_with_its_host(&api).await?;
        console
            .run("echo kept >/data/note && sync", secs(30))
            .await?;
        let access = lab.cut_power()?;

        let api = lab.boot_again(&disk, access).await?.api.clone();
        let back = phase(&api, vm.id, VmPhase::Running, secs(120)).await?;
        ensure!(
            back.generation > vm.generation,
            "generation {} again",
            back.generation
        );
        note_is_kept(&api, vm.id).await
    })
}

/// A host whose kernel stands still is reset by its watchdog, and a VM that is to start with its host does so.
#[test]
#[ignore = "on request: `make testbed ONLY=a_host_whose_kernel_stands`"]
fn a_host_whose_kernel_stands_comes_back_by_itself() -> Result<()> {
    lab_test(
        "a_host_whose_kernel_stands_comes_back_by_itself",
        async |lab| {
            let appliance = lab.prepared().await?;
            let api = appliance.api.clone();
            let (vm, mut console) = starts_with_its_host(&api).await?;
            console
                .run("echo kept >/data/note && sync", secs(30))
                .await?;
            appliance.agent()?.stand()?;
            let monitor = appliance.machine.qmp();
            monitor.call("inject-nmi", serde_json::json!({}))?;
            let stood = Instant::now();

            let back = eventually("the VM is started anew", secs(400), async || {
                let seen = api.vm_get(vm.id).await?;
                let runs = seen.phase == VmPhase::Running && seen.generation > vm.generation;
                Ok(Some(()).filter(|()| runs))
            });
            back.await?;
            println!("it runs again after {:.0?}", stood.elapsed());
            note_is_kept(&api, vm.id).await
        },
    )
}

/// The host's power button: guests power themselves off first, so that what they had not written yet is on their disks; then the
/// machine is off. What starts with its host does so again.
#[test]
fn the_power_button_lets_guests_power_off() -> Result<()> {
    lab_test("the_power_button_lets_guests_power_off", async |lab| {
        let api = lab.prepared().await?.api.clone();
        let disk = lab.file("disk.raw");
        let (vm, mut console) = starts_with_its_host(&api).await?;
        // Nothing in the guest writes this out but its own shutdown.
        console
            .run(
                "echo 360000 >/proc/sys/vm/dirty_expire_centisecs; echo 0 >/proc/sys/vm/dirty_writeback_centisecs; echo kept >/data/note",
                secs(30),
            )
            .await?;
        let access = lab.press_power_button(secs(120))?;

        let api = lab.boot_again(&disk, access).await?.api.clone();
        phase(&api, vm.id, VmPhase::Running, secs(120)).await?;
        note_is_kept(&api, vm.id).await
    })
}

/// The state partition is full: writes are refused in words, reads go on, and with space again so do writes.
#[test]
fn a_full_data_disk_is_said_and_healed() -> Result<()> {
    lab_test("a_full_data_disk_is_said_and_healed", async |lab| {
        let appliance = lab.prepared().await?;
        let api = appliance.api.clone();
        appliance.agent()?.fill("/data/lab-filler", 8)?;

        // 64 MiB of random bytes cannot be stored in 8.
        let bytes: Vec<u8> = (0..64_u32 << 18)
            .flat_map(|number| number.wrapping_mul(2_654_435_761).to_le_bytes())
            .collect();
        let file = lab.file("big.raw");
        std::fs::write(&file, &bytes)?;
        let appliance = lab.appliance()?;
        let refusal = appliance
            .upload("big", api::images::ImageKind::Disk, &file)
            .await;
        let refusal = refusal
            .err()
            .context("an image larger than the disk was taken")?;
        let code = refusal
            .downcast_ref::<ClientError>()
            .and_then(ClientError::code);
        ensure!(code == Some(ErrorCode::Exhausted), "{refusal:#}");

        ensure!(
            api.health_get().await?.ready,
            "the appliance is not ready because data is full"
        );
        api.vm_list().await?;
        appliance.agent()?.remove("/data/lab-filler")?;
        appliance
            .upload("fits", api::images::ImageKind::Disk, &file)
            .await
            .context("with space again")
    })
}

/// Counts, and finds out for how long it stood at most, in hundredths of a second.
const COUNT: &str = "(n=0; worst=0; while n=$((n+1)); do read up rest </proc/uptime; now=${up%.*}${up#*.}; gap=$((now-${last:-$now})); [ $gap -gt $worst ] && worst=$gap; last=$now; echo $n $worst >/tmp/count; sleep 0.1; done) &";

/// Kills the daemon so many times, at moments that follow from the seed: some come while it is still starting. Its guest goes on all the time.
async fn killed_at_any_moment(lab: &mut Lab, times: usize, seed: u64) -> Result<()> {
    let mut random = hostd_testing::Random(seed);
    /// After a long life init starts the next one at once again, and does not wait longer and longer.
    const LONG_LIFE: Duration = secs(61);
    const IN_A_ROW: usize = 7;
    let appliance = lab.appliance()?;
    let api = appliance.api.clone();
    let vm = start(&api, &demonstration_with_disk(&api, "web").await?).await?;
    let mut console = GuestConsole::open(&api, vm.id).await?;
    console.ready(secs(180)).await?;
    console.line(COUNT).await?;
    let process = vm_processes(appliance)?;
    let mut killed = None;
    for number in 1..=times {
        let next = eventually("init starts the daemon again", secs(120), async || {
            Ok(daemon(appliance).ok().filter(|new| Some(*new) != killed))
        });
        let next = next.await?;
        let life = match number % IN_A_ROW {
            0 => LONG_LIFE,
            _ => Duration::from_millis(random.below_u64(3000)),
        };
        tokio::time::sleep(life).await;
        appliance.agent()?.kill(next)?;
        killed = Some(next);
        let now = vm_processes(appliance)?;
        ensure!(now == process, "kill {number}: {process:?} {now:?}");
    }

    appliance.ready(secs(120)).await?;
    let adopted = phase(&api, vm.id, VmPhase::Running, secs(60)).await?;
    ensure!(adopted.generation == vm.generation, "it was started anew");
    let mut console = GuestConsole::open(&api, vm.id).await?;
    let counted = console.run("cat /tmp/count; sleep 2; cat /tmp/count", secs(60));
    let counted = counted.await?;
    let numbers = counted.split_whitespace().map(str::parse);
    let numbers: Vec<u64> = numbers.collect::<Result<_, _>>()?;
    let [before, _, after, worst] = numbers[..] else {
        anyhow::bail!("the guest has counted {counted:?}");
    };
    ensure!(after > before, "the guest counts no more: {counted:?}");
    println!("{times} kills: the guest has counted to {after}, and stood for {worst}0 ms at most");
    ensure!(worst < 1000, "the guest stood for {worst}0 ms");
    Ok(())
}

#[test]
#[ignore = "on request: `make testbed ONLY=figures_of_killed_daemons`"]
fn figures_of_killed_daemons() -> Result<()> {
    let name = "figures_of_killed_daemons";
    lab_test_within(name, secs(1800), async |lab| {
        // Two side by side take half the time.
        let mut other = Lab::new(&format!("{name}-other"))?;
        lab.prepared().await?;
        other.prepared().await?;
        let (one, two) = (
            killed_at_any_moment(lab, 50, 1),
            killed_at_any_moment(&mut other, 50, 2),
        );
        tokio::try_join!(one, two).map(drop)
    })
}
