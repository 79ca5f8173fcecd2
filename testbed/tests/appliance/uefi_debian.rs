//! A stock Debian in a VM of the appliance: it boots, knows who it is, restarts, and finds its boot order again.
//!
//! With every CPU emulated this takes a quarter of an hour, so it runs when it is asked for: `make testbed ONLY=uefi_debian`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::client::Client;
use api::ids::VmId;
use api::images::{ImageFormat, ImageKind};
use api::units::Mib;
use api::vms::{BootSpec, CdromSpec, DiskBus, DiskSpec, VmCreate, VmPhase};
use api::volumes::VolumeCreate;
use testbed::accel::Accelerator;
use testbed::debian::{self, HOST, PASSWORD, USER};
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, powered_off, start};
use testbed::lab::lab_test_within;
use testbed::{needs, qemu};

/// From power-on to the login, and what cloud-init does at the first time.
const BOOT: Duration = secs(1500);
const COMMAND: Duration = secs(180);
const LIMIT: Duration = secs(5400);

/// Logs in on the serial console, into root's shell, one that does not edit lines; `after` is what it says last before it is quiet.
async fn log_in(api: &Client, vm: VmId, after: Option<&str>) -> Result<GuestConsole> {
    let mut console = GuestConsole::open(api, vm).await?;
    console.wait_for(&format!("{HOST} login: "), BOOT).await?;
    if let Some(after) = after {
        console.wait_for(after, BOOT).await?;
    }
    console.line(USER).await?;
    console.wait_for("Password: ", COMMAND).await?;
    console.line(PASSWORD).await?;
    console.wait_for(&format!("{USER}@{HOST}"), COMMAND).await?;
    console.line("exec sudo sh").await?;
    // What is typed before that one is there is not echoed. sudo may complain of a host without a name first.
    console
        .wait_for(r"exec sudo sh\s*\n(?s:.)*# ", COMMAND)
        .await?;
    // Without a prompt, and with a silent kernel, what is heard is what was printed.
    console
        .run("PS1=; stty cols 1000; dmesg -n 1", COMMAND)
        .await?;
    console.run("true", COMMAND).await?;
    Ok(console)
}

/// The number behind a word of efibootmgr's.
async fn entry(console: &mut GuestConsole, word: &str) -> Result<String> {
    let told = console.run("efibootmgr", COMMAND).await?;
    let line = told.lines().find_map(|line| line.strip_prefix(word));
    let line = line.with_context(|| format!("no {word} in {told}"))?;
    Ok(line.trim().to_owned())
}

#[test]
#[ignore = "with emulated CPUs it takes a quarter of an hour or more: make testbed ONLY=uefi_debian"]
fn uefi_debian_boots_restarts_and_keeps_its_boot_order() -> Result<()> {
    let name = "uefi_debian_boots_restarts_and_keeps_its_boot_order";
    if matches!(Accelerator::detect(), Ok(Accelerator::Tcg)) && qemu::mended().is_none() {
        needs::skip(name, qemu::NOT_MENDED);
        return Ok(());
    }
    if let Some(reason) = debian::missing() {
        needs::skip(name, reason);
        return Ok(());
    }
    let disk = debian::disk()?;
    lab_test_within(name, LIMIT, async |lab| {
        let begun = Instant::now();
        let tell = |what: &str| println!("{:4} s: {what}", begun.elapsed().as_secs());
        let seed = lab.file("seed.iso");
        debian::seed(&seed)?;
        let appliance = lab.prepared().await?;
        let api = appliance.api.clone();
        appliance.upload("seed", ImageKind::Iso, &seed).await?;
        appliance
            .upload_as("debian", ImageKind::Disk, ImageFormat::Qcow2, &disk)
            .await?;
        for (name, size, image) in [
            ("debian", debian::DISK_MIB, Some("debian".parse()?)),
            ("drive", 24, None),
        ] {
            let volume = VolumeCreate {
                name: name.parse()?,
                size: Mib(size),
                from_image: image,
                cloning: Default::default(),
                host: None,
                pool: None,
                local: false,
                kind: Default::default(),
                for_vm: None,
                encrypted: false,
            };
            let made = api.volume_create(&volume).await?;
            api.task_wait(made.task, secs(900)).await?;
        }
        tell("the volumes are made");

        let boot = BootSpec::Firmware {
            order: vec![],
            secure_boot: false,
        };
        let mut request = VmCreate::new("debian".parse()?, Mib(640), boot);
        request.disks.push(DiskSpec::new("debian".parse()?));
        request.disks.push(DiskSpec {
            bus: Some(DiskBus::Nvme),
            ..DiskSpec::new("drive".parse()?)
        });
        request.cdroms.push(CdromSpec {
            image: Some("seed".parse()?),
        });
        let vm = start(&api, &request).await?;
        let mut console = log_in(&api, vm.id, Some("Cloud-init v.* finished at")).await?;
        tell("cloud-init is done, and logged in");

        // It is where it was put, and knows who it is.
        let root = console.run("findmnt -no SOURCE,FSTYPE /", COMMAND).await?;
        let words: Vec<_> = root.split_whitespace().collect();
        ensure!(words == ["/dev/mapper/lqx-root", "ext4"], "{root}");
        let uuid = console
            .run("cat /sys/class/dmi/id/product_uuid", COMMAND)
            .await?;
        ensure!(uuid == vm.uuid.to_string(), "{uuid}");
        let told = console.run("dmidecode -t 4,17", COMMAND).await?;
        ensure!(
            told.contains("Core Count: 1") && told.contains("Size: 640 MB"),
            "{told}"
        );
        let driver = console
            .run("ls -d /sys/bus/*/drivers/vmgenid/LQX*:00", COMMAND)
            .await?;
        ensure!(driver.contains("vmgenid"), "{driver}");

        // Its other disk is an NVMe drive, which keeps what it is given.
        let drive = "/dev/nvme0n1";
        let write =
            format!("echo is here | dd of={drive} bs=512 seek=9 conv=sync,fsync 2>/dev/null");
        console.run(&write, COMMAND).await?;
        let read =
            format!("dd if={drive} bs=512 skip=9 count=1 iflag=direct 2>/dev/null | head -n 1");
        ensure!(console.run(&read, COMMAND).await? == "is here");

        // Its agent says what the console says.
        let agent = eventually("the guest's agent answers", COMMAND, async || {
            Ok(api
                .vm_agent(vm.id)
                .await
                .ok()
                .filter(|told| told.os.is_some()))
        })
        .await?;
        let kernel = console.run("uname -r", COMMAND).await?;
        let system = agent.os.context("a system")?;
        ensure!(system.id.as_deref() == Some("debian"), "{system:?}");
        ensure!(system.kernel.as_deref() == Some(&*kernel), "{system:?}");
        ensure!(
            agent.host_name.as_deref() == Some(HOST),
            "{:?}",
            agent.host_name
        );

        // The seed's disc: read, taken out and put back while it runs.
        let disc = "blkid -p -s LABEL -o value /dev/sr0";
        ensure!(console.run(disc, COMMAND).await? == "CIDATA");
        for (medium, condition) in [
            (
                &CdromSpec::default(),
                "! dd if=/dev/sr0 of=/dev/null bs=2048 count=1",
            ),
            (
                &request.cdroms[0],
                "dd if=/dev/sr0 of=/dev/null bs=2048 count=1",
            ),
        ] {
            let look = format!("until {condition} 2>/dev/null; do sleep 0.1; done; echo se''en");
            console.line(&look).await?;
            console.wait_for("echo se''en", COMMAND).await?;
            let changed = Instant::now();
            api.vm_medium_set(vm.id, 0, medium).await?;
            console.wait_for("seen", COMMAND).await?;
            println!(
                "the guest saw the disc change after {} ms",
                changed.elapsed().as_millis()
            );
        }
        ensure!(console.run(disc, COMMAND).await? == "CIDATA");
        // It has done what it is for; without it the next boots are quicker.
        console
            .run("touch /etc/cloud/cloud-init.disabled", COMMAND)
            .await?;

        let before = api.vm_get(vm.id).await?.generation;
        console.line("reboot").await?;
        eventually("the guest restarts", secs(600), async || {
            let now = api.vm_get(vm.id).await?;
            Ok((now.generation > before && now.phase == VmPhase::Running).then_some(()))
        })
        .await?;
        let mut console = log_in(&api, vm.id, None).await?;
        tell("restarted");

        let create = r"efibootmgr -q -c -d /dev/vda -p 1 -L lqx-proof -l '\EFI\debian\shimx64.efi'";
        console.run(create, COMMAND).await?;
        let order = entry(&mut console, "BootOrder:").await?;
        let current = entry(&mut console, "BootCurrent:").await?;
        let first = order.split(',').next().context("an order")?.to_owned();
        ensure!(first != current, "{order}, booted by {current}");
        console.line("poweroff").await?;
        eventually("the guest powers off", secs(600), async || {
            let phase = api.vm_get(vm.id).await?.phase;
            Ok((phase == VmPhase::Stopped).then_some(()))
        })
        .await?;
        powered_off(&api, vm.id).await?;
        tell("powered off");

        let started = api.vm_start(vm.id).await?;
        api.task_wait(started.task, secs(180)).await?;
        let mut console = log_in(&api, vm.id, None).await?;
        tell("started again");
        let kept = entry(&mut console, "BootOrder:").await?;
        ensure!(kept == order, "{kept}, not {order}");
        let current = entry(&mut console, "BootCurrent:").await?;
        ensure!(current == first, "booted by {current}, not {first}");
        tell("the boot order was kept");

        // A disk comes and goes, with slots that firmware has configured.
        let volume = VolumeCreate {
            name: "more".parse()?,
            size: Mib(16),
            from_image: None,
            cloning: Default::default(),
            host: None,
            pool: None,
            local: false,
            kind: Default::default(),
            for_vm: None,
            encrypted: false,
        };
        let made = api.volume_create(&volume).await?;
        api.task_wait(made.task, secs(60)).await?;
        let more = DiskSpec::new("more".parse()?);
        let begun = Instant::now();
        let added = api.vm_disk_add(vm.id, &more).await?;
        api.task_wait(added.task, secs(60)).await?;
        let there = "until [ -b /dev/vdb ]; do sleep 0.1; done; cat /sys/block/vdb/size";
        ensure!(console.run(there, COMMAND).await? == "32768");
        println!("a disk came in {} ms", begun.elapsed().as_millis());
        let begun = Instant::now();
        let taken = api.vm_disk_remove(vm.id, "more", false).await?;
        api.task_wait(taken.task, secs(60)).await?;
        println!("and went in {} ms", begun.elapsed().as_millis());
        console
            .run("until ! [ -b /dev/vdb ]; do sleep 0.1; done", COMMAND)
            .await?;
        console.line("poweroff").await?;
        powered_off(&api, vm.id).await
    })
}
