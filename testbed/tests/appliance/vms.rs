//! The life of a VM, through the API only.

use std::fs::{self, File};
use std::io::Write;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use api::ErrorCode;
use api::folders::{FolderSpec, VolumeKind};
use api::images::{ImageFormat, ImageKind};
use api::limits::RateLimits;
use api::pci::PciSpec;
use api::units::Mib;
use api::vms::{BootSpec, CpuModel, DiskSpec, DiskUpdate, VmCreate, VmPhase, VmUpdate};
use api::volumes::VolumeCreate;
use sha2::{Digest, Sha256};
use testbed::cluster::upload_guest;
use testbed::expect::{eventually, refused, secs};
use testbed::guest::{
    GuestConsole, LOAD_DRIVERS, TPM_DEFINE, TPM_READ, TPM_WRITE, demonstration,
    demonstration_with_disk, initramfs_with, metrics_with_web, phase, powered_off, start,
    start_in_time, throttled,
};
use testbed::lab::{Appliance, BOOT, NETWORK, hexadecimal, lab_test};
use testbed::lqx::Lqx;
use testbed::media::{self, packed};
use testbed::nfs::{ADDRESS, BACKUPS};

/// Less than a guest writes at once.
fn slow() -> RateLimits {
    RateLimits {
        operations_per_second: Some(4),
        operations_burst: Some(1),
        ..RateLimits::default()
    }
}

/// Made, started, its disk and network used, restarted with its data, stopped by its own shutdown, changed, deleted.
#[test]
fn a_vm_lives_its_whole_life() -> Result<()> {
    lab_test("a_vm_lives_its_whole_life", async |lab| {
        let packed_file = lab.file("packed.qcow2");
        let packed = packed(&packed_file, 8)?;
        let appliance = lab.prepared().await?;
        let api = appliance.api.clone();
        let mut request = demonstration_with_disk(&api, "web").await?;
        // Another disk, whose content came as a qcow2 image.
        appliance
            .upload_as("packed", ImageKind::Disk, ImageFormat::Qcow2, &packed_file)
            .await?;
        let volume = VolumeCreate {
            name: "web-packed".parse()?,
            size: Mib(8),
            from_image: Some("packed".parse()?),
            cloning: Default::default(),
            host: None,
            pool: None,
            local: false,
            kind: Default::default(),
            for_vm: None,
            encrypted: false,
        };
        let made = api.volume_create(&volume).await?;
        api.task_wait(made.task, secs(120)).await?;
        request.disks.push(DiskSpec {
            read_only: true,
            ..DiskSpec::new("web-packed".parse()?)
        });
        request.cpu = Some(CpuModel::V2);
        request.tpm = Some(true);
        let vm = start(&api, &request).await?;
        ensure!(vm.phase == VmPhase::Running, "it is {:?}", vm.phase);

        let mut console = GuestConsole::open(&api, vm.id).await?;
        let ready = console.ready(secs(180)).await?;
        ensure!(ready.boots == 1, "{ready:?}");
        ensure!(ready.address.starts_with("10.77.0."), "{ready:?}");

        // The guest knows which machine it is.
        let uuid = console
            .run("cat /sys/class/dmi/id/product_uuid", secs(30))
            .await?;
        ensure!(
            vm.uuid == vm.id.0 && uuid == vm.uuid.to_string(),
            "{uuid:?}"
        );

        // Its processor is what was asked for, whatever more the host has.
        let flags = console
            .run("grep -m1 ^flags /proc/cpuinfo", secs(30))
            .await?;
        let has = |flag| flags.split_whitespace().any(|word| word == flag);
        ensure!(has("sse4_2") && !has("movbe"), "{flags}");
        let more = appliance.agent()?.read("/proc/cpuinfo")?;
        ensure!(more.contains(" movbe "), "{more}");

        // What its host's processor leaves open is told with it.
        let host = api.host_get(&vm.host.to_string()).await?;
        let mitigated = host.weaknesses.iter().any(|it| it.name == "spectre_v1");
        let open = host.weaknesses.iter().filter(|it| it.open);
        let open: Vec<_> = open.map(|it| &it.name).collect();
        let told = api.vm_get(vm.id).await?.open_to;
        ensure!(mitigated && told.iter().eq(open), "{host:?}, {told:?}");

        // It has a TPM, which keeps what it is given.
        for command in [TPM_DEFINE, TPM_WRITE] {
            let response = console.tpm(command).await?;
            ensure!(response.get(12..20) == Some("00000000"), "{response}");
        }

        // Its memory is in huge pages.
        let meminfo = appliance.agent()?.read("/proc/meminfo")?;
        let huge = meminfo
            .lines()
            .find_map(|line| line.strip_prefix("ShmemHugePages:"));
        let huge = huge.and_then(|rest| rest.split_whitespace().next()?.parse::<u64>().ok());
        ensure!(huge.is_some_and(|kib| kib > 0), "{meminfo}");

        // From the host into the guest: ICMP, HTTP, an echo of what was sent.
        let agent = appliance.agent()?;
        agent.ping(&ready.address)?;
        let page = agent.tcp(&format!("{}:80", ready.address), "GET / HTTP/1.0\r\n\r\n")?;
        ensure!(page.contains("limiquantix guest, boots=1"), "{page}");
        let echo = agent.tcp(&format!("{}:7", ready.address), "over the bridge and back")?;
        ensure!(echo == "over the bridge and back", "{echo}");
        // And from the guest to the host.
        console.run("ping -c 1 -W 5 10.77.0.1", secs(30)).await?;

        // The API tells the address it leased.
        eventually("the api shows the leased address", secs(30), async || {
            let seen = api.vm_get(vm.id).await?;
            Ok(seen
                .nics
                .first()
                .and_then(|nic| nic.address.clone())
                .filter(|address| *address == ready.address))
        })
        .await?;

        // The second disk is what was packed, byte for byte.
        let sum = console.run("sha256sum /dev/vdb", secs(60)).await?;
        let expected = hexadecimal(&Sha256::digest(&packed));
        ensure!(sum.starts_with(&expected), "{sum:?}, not {expected}");

        // A disk comes while it runs, holds what is written, and goes.
        let volume = VolumeCreate {
            name: "web-more".parse()?,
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
        let more = DiskSpec::new("web-more".parse()?);
        let added = api.vm_disk_add(vm.id, &more).await?;
        api.task_wait(added.task, secs(60)).await?;
        let seen = console
            .run(
                "until [ -b /dev/vdc ]; do sleep 0.1; done; echo of the guest >/dev/vdc; sync; cat /sys/block/vdc/size; head -n1 /dev/vdc",
                secs(60),
            )
            .await?;
        ensure!(
            seen.contains("32768") && seen.contains("of the guest"),
            "{seen:?}"
        );
        // While it works it gets a limit, by which a guest waits, and loses it.
        for (limits, throttles) in [(slow(), true), (RateLimits::default(), false)] {
            let limited = api
                .vm_disk_update(vm.id, "web-more", &DiskUpdate { limits })
                .await?;
            api.task_wait(limited.task, secs(60)).await?;
            let before = throttled(&api).await?;
            console
                .run(
                    "dd if=/dev/zero of=/dev/vdc bs=64k count=32 conv=fsync",
                    secs(60),
                )
                .await?;
            let waited = throttled(&api).await? > before;
            ensure!(waited == throttles, "{limits:?}");
        }
        let taken = api.vm_disk_remove(vm.id, "web-more", false).await?;
        api.task_wait(taken.task, secs(60)).await?;
        console
            .run("until ! [ -b /dev/vdc ]; do sleep 0.1; done", secs(60))
            .await?;
        let free = api.volume_get("web-more").await?;
        ensure!(free.attached_to.is_none(), "{free:?}");
        refused(
            api.vm_disk_remove(vm.id, "web-more", false).await,
            ErrorCode::NotFound,
        )?;

        console
            .run("echo kept >/data/note && sync", secs(30))
            .await?;
        refused(api.vm_delete(vm.id).await, ErrorCode::WrongPhase)?;
        // What it did is counted.
        let metrics = metrics_with_web(&api).await?;
        for family in [
            "vm_disk_writes",
            "vm_nic_sent_frames",
            "vm_nic_left_to_kernel",
        ] {
            let start = format!("lqx_{family}_total{{vm=\"web\"");
            let samples: Vec<&str> = metrics
                .lines()
                .filter(|line| line.starts_with(&start))
                .collect();
            let counted = samples
                .iter()
                .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
                .max();
            ensure!(counted > Some(0), "{family}: {samples:?}");
        }

        // A reboot asked for from outside: an orderly shutdown, then the same disk again.
        let reboot = api.vm_reboot(vm.id).await?;
        api.task_wait(reboot.task, secs(180)).await?;
        let mut console = GuestConsole::open(&api, vm.id).await?;
        ensure!(
            console.ready(secs(180)).await?.boots == 2,
            "the disk forgot a boot"
        );
        let said = console.run("cat /data/note", secs(30)).await?;
        ensure!(said == "kept", "{said:?}");
        let said = console.tpm(TPM_READ).await?;
        let expected = hexadecimal(b"mine/tpm");
        ensure!(said.contains(&expected), "{said}");

        // The guest's own power-off makes it stopped, not failed.
        console.line("poweroff").await?;
        powered_off(&api, vm.id).await?;

        let update = VmUpdate {
            memory: Some(Mib(320)),
            ..VmUpdate::default()
        };
        api.vm_update(vm.id, &update).await?;
        let started = api.vm_start(vm.id).await?;
        api.task_wait(started.task, secs(180)).await?;
        let mut console = GuestConsole::open(&api, vm.id).await?;
        ensure!(
            console.ready(secs(180)).await?.boots == 3,
            "the disk forgot a boot"
        );
        let memory = console.run("grep MemTotal /proc/meminfo", secs(30)).await?;
        let kib: u64 = memory.split_whitespace().nth(1).unwrap_or("0").parse()?;
        ensure!(kib > 270 * 1024, "{memory}");

        let killed = api.vm_kill(vm.id).await?;
        api.task_wait(killed.task, secs(60)).await?;
        let gone = api.vm_delete(vm.id).await?;
        api.task_wait(gone.task, secs(60)).await?;
        refused(api.vm_get(vm.id).await, ErrorCode::NotFound)?;
        // Its volume is still there and free.
        let volume = api.volume_get("web-data").await?;
        ensure!(volume.attached_to.is_none(), "{volume:?}");
        let removed = api.volume_delete("web-data").await?;
        api.task_wait(removed.task, secs(60)).await?;
        Ok(())
    })
}

/// Two guests side by side reach each other over their network.
/// A VM that shares the folder `docs`, and has the drivers for it.
fn with_docs(mut vm: VmCreate) -> Result<VmCreate> {
    if let BootSpec::Kernel { initrd, .. } = &mut vm.boot {
        *initrd = Some("drivers".parse()?);
    }
    vm.folders.push(FolderSpec {
        volume: "docs".parse()?,
        tag: None,
        read_only: false,
    });
    Ok(vm)
}

#[test]
fn two_vms_talk_to_each_other_and_share_a_folder() -> Result<()> {
    lab_test(
        "two_vms_talk_to_each_other_and_share_a_folder",
        async |lab| {
            let file = lab.file("initrd");
            fs::write(&file, initramfs_with(&["virtiofs"], |_, _| Ok(()))?)?;
            lab.nfs_server()?;
            let appliance = lab.prepared().await?;
            let uploaded = appliance.upload("drivers", ImageKind::Initrd, &file);
            uploaded.await?;
            let api = appliance.api.clone();
            let docs = VolumeCreate {
                kind: VolumeKind::Folder,
                ..VolumeCreate::empty("docs".parse()?, Mib(64))
            };
            let made = api.volume_create(&docs).await?;
            api.task_wait(made.task, secs(60)).await?;
            let one = with_docs(demonstration_with_disk(&api, "one").await?)?;
            let two = with_docs(demonstration_with_disk(&api, "two").await?)?;
            let one = start(&api, &one).await?;
            let two = start(&api, &two).await?;
            let mut first = GuestConsole::open(&api, one.id).await?;
            let mut second = GuestConsole::open(&api, two.id).await?;
            let here = first.ready(secs(240)).await?;
            let there = second.ready(secs(240)).await?;
            ensure!(here.address != there.address, "both have {}", here.address);
            let page = first
                .run(&format!("wget -q -O - http://{}/", there.address), secs(60))
                .await?;
            ensure!(page.contains("limiquantix guest"), "{page}");

            for console in [&mut first, &mut second] {
                let mount = format!("{LOAD_DRIVERS}; mkdir /docs && mount -t virtiofs docs /docs");
                console.run(&mount, secs(60)).await?;
            }
            // Whoever it belongs to there, it does here.
            let write =
                "exec 4>/docs/log; echo early >&4; chown 1000:7 /docs/log; chmod 600 /docs/log";
            first.run(write, secs(60)).await?;
            let look = "cat /docs/log; stat -c %u:%g:%a /docs/log";
            let seen = second.run(look, secs(60)).await?;
            ensure!(seen == "early\n1000:7:600", "{seen}");
            refused(api.volume_delete("docs").await, ErrorCode::InUse)?;

            // What a guest has open there, it has open when it goes on.
            let suspended = api.vm_suspend(one.id).await?;
            api.task_wait(suspended.task, secs(180)).await?;
            start_in_time(&api, one.id).await?;
            let mut first = GuestConsole::open(&api, one.id).await?;
            first.run("echo late >&4", secs(120)).await?;
            let seen = second.run("cat /docs/log", secs(60)).await?;
            ensure!(seen == "early\nlate", "{seen}");

            // A backup contains the folder, and a restore gives the copy a folder of its own.
            let lqx = Lqx::find(lab)?;
            lqx.login(lab, 0)?;
            let target = format!("backup target add vault --nfs {ADDRESS}:{BACKUPS}");
            let target = format!("{target} --passphrase-stdin");
            lqx.told(&target, "correct horse battery\n")?;
            let backup = lqx.json("backup create two")?;
            let backup = backup["id"].as_str().context("no backup ID")?;
            second.run("echo newer >>/docs/log", secs(60)).await?;
            lqx.ends(0, "vm power-off one")?;
            let restore = format!("backup restore {backup} --name copy --map {NETWORK}={NETWORK}");
            lqx.ends(0, &format!("{restore} --start"))?;
            let mut copy = GuestConsole::open(&api, api.vm_get("copy").await?.id).await?;
            copy.ready(secs(240)).await?;
            let mount = format!("{LOAD_DRIVERS}; mkdir /docs && mount -t virtiofs docs /docs");
            copy.run(&mount, secs(60)).await?;
            let seen = copy.run(look, secs(60)).await?;
            ensure!(seen == "early\nlate\n1000:7:600", "{seen}");
            Ok(())
        },
    )
}

/// A disk controller of the host's is a VM's alone: its guest drives it, and what that writes is there. Once its process was killed another VM has it;
/// a third gets it while it runs.
#[test]
#[ignore = "on request: `make testbed ONLY=a_vm_has_a_pci`"]
fn a_vm_has_a_pci_device_of_its_host_for_itself() -> Result<()> {
    let name = "a_vm_has_a_pci_device_of_its_host_for_itself";
    lab_test(name, async |lab| {
        let spare = lab.file("spare.raw");
        media::blank(&spare, 64 << 20)?;
        let machine = lab.machine_with_spare(&spare)?;
        let appliance = lab.keep(Appliance::enrol(machine, BOOT).await?)?;
        let api = appliance.api.clone();
        let place = api.system_get().await?.hostname.context("it has no name")?;
        upload_guest(appliance, &place).await?;
        let host = eventually("its PCI devices are known", secs(60), async || {
            let host = api.host_get(place.as_str()).await?;
            Ok((!host.pci.is_empty()).then_some(host))
        })
        .await?;
        let keeps = |what| {
            host.pci
                .iter()
                .any(|device| device.kept.as_deref() == Some(what))
        };
        ensure!(keeps("the device is a system bridge"), "{:?}", host.pci);
        let mut reasons = host.pci.iter().filter_map(|device| device.kept.as_ref());
        let mounted = reasons.any(|why| why.contains("mounted on"));
        ensure!(mounted, "it would give its own disk away: {:?}", host.pci);
        // A virtio disk that knows nothing but virtio 1.
        let mut disks = host.pci.iter().filter(|device| device.id == "1af4:1042");
        let device = disks.next().context("no spare disk")?;
        ensure!(device.kept.is_none(), "{device:?}");
        let with_it = |name| -> Result<VmCreate> {
            Ok(VmCreate {
                passthrough: vec![device.address.clone()],
                host: Some(place.as_str().parse()?),
                ..demonstration(name)?
            })
        };

        let web = start(&api, &with_it("web")?).await?;
        let mut console = GuestConsole::open(&api, web.id).await?;
        ensure!(console.ready(secs(240)).await?.boots == 1, "it has no disk");
        let serial = console.run("cat /sys/block/vda/serial", secs(30)).await?;
        ensure!(serial == "lab-spare", "{serial}");
        console
            .run("echo kept >/data/note && sync", secs(60))
            .await?;
        refused(api.vm_create(&with_it("db")?).await, ErrorCode::InUse)?;
        refused(api.vm_suspend(web.id).await, ErrorCode::Invalid)?;

        api.vm_kill(web.id).await?;
        phase(&api, web.id, VmPhase::Stopped, secs(60)).await?;
        let given_back = VmUpdate {
            passthrough: Some(Vec::new()),
            ..VmUpdate::default()
        };
        api.vm_update(web.id, &given_back).await?;
        let db = start(&api, &with_it("db")?).await?;
        let mut console = GuestConsole::open(&api, db.id).await?;
        ensure!(console.ready(secs(240)).await?.boots == 2, "another disk");
        let note = console.run("cat /data/note", secs(60)).await?;
        ensure!(note == "kept", "{note}");

        // It comes to a guest that runs, and goes again; only then can that leave.
        api.vm_kill(db.id).await?;
        phase(&api, db.id, VmPhase::Stopped, secs(60)).await?;
        api.vm_pci_remove(db.id, &device.address, false).await?;
        let cache = start(&api, &demonstration("cache")?).await?;
        let mut console = GuestConsole::open(&api, cache.id).await?;
        console.ready(secs(240)).await?;
        let address = device.address.clone();
        let coming = api.vm_pci_add(cache.id, &PciSpec { address }).await?;
        api.task_wait(coming.task, secs(120)).await?;
        let look = "until [ -b /dev/vda ]; do sleep 0.2; done; mkdir /spare && mount /dev/vda /spare && cat /spare/note";
        let note = console.run(look, secs(120)).await?;
        ensure!(note == "kept", "{note}");
        refused(api.vm_suspend(cache.id).await, ErrorCode::Invalid)?;
        console.run("umount /spare", secs(60)).await?;
        let going = api.vm_pci_remove(cache.id, &device.address, false).await?;
        api.task_wait(going.task, secs(120)).await?;
        let gone = "test ! -e /sys/block/vda";
        console.run(gone, secs(60)).await?;
        let suspended = api.vm_suspend(cache.id).await?;
        api.task_wait(suspended.task, secs(180)).await?;
        Ok(())
    })
}

/// What is dumped of a guest that runs is all that `crash` needs to find its kernel and what runs on it. Debian 12's does not show processes of a kernel as new
/// as this by itself.
#[test]
#[ignore = "on request: `make testbed ONLY=dump_is_read_by_crash`"]
fn dump_is_read_by_crash() -> Result<()> {
    lab_test("dump_is_read_by_crash", async |lab| {
        let api = lab.prepared().await?.api.clone();
        let web = start(&api, &demonstration("web")?).await?;
        let mut console = GuestConsole::open(&api, web.id).await?;
        console.ready(secs(240)).await?;
        let release = console.run("uname -r", secs(60)).await?;
        let started = console.run("sleep 4242 & echo pid=$!", secs(60)).await?;
        let (_, process) = started.split_once("pid=").context("it has no number")?;

        let dump = lab.file("web.core");
        let mut file = File::create(&dump)?;
        let mut coming = api.vm_dump(web.id).await?;
        while let Some(bytes) = coming.next().await? {
            file.write_all(&bytes)?;
        }
        let questions = lab.file("questions");
        let processes = "list task_struct.tasks -s task_struct.pid,comm -h init_task";
        fs::write(&questions, format!("sys\n{processes}\nquit\n"))?;
        let symbols = format!("/usr/lib/debug/boot/vmlinux-{release}");
        let told = Command::new("crash")
            .args(["-s", "-i"])
            .arg(questions)
            .arg(symbols)
            .arg(dump)
            .output()
            .context("`crash`")?;
        let told = String::from_utf8_lossy(&told.stdout);
        let sleeps = format!("pid = {process},\n  comm = \"sleep");
        for part in [format!("RELEASE: {release}"), sleeps] {
            ensure!(told.contains(&part), "no {part} in\n{told}");
        }
        Ok(())
    })
}
