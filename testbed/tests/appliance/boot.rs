//! Signed updates, rollback, Secure Boot and the TPM, through UEFI firmware.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use api::boot::HostBoot;
use api::client::Client;
use api::ids::{HostId, VmId};
use api::images::ImageKind;
use api::names::Ref;
use api::system::{PowerAction, PowerRequest};
use api::units::Mib;
use api::vms::{BootSpec, VmCreate};
use image::keys::Keys;
use image::paths::Paths;
use serde_json::json;
use sha2::{Digest, Sha256};
use testbed::artifacts::{dist, repository};
use testbed::expect::{eventually, secs};
use testbed::guest::{GuestConsole, demonstration_with_disk, start, start_in_time};
use testbed::lab::{
    ADMIN, Appliance, BOOT, INITRD, KERNEL, Lab, NETWORK, SUBNET, lab_test, lab_test_within,
};
use testbed::lqx::Lqx;
use testbed::machine::{Boot, MachineConfig};
use testbed::release::{Older, live_variant, variant, without_engines};
use testbed::{media, secure_boot};

const NO_KVM: &str =
    "module_blacklist=kvm_amd,kvm_intel initcall_blacklist=svm_init,vmx_init,vt_init";
const NO_NETWORK: &str = "module_blacklist=virtio_net initcall_blacklist=virtio_net_driver_init";
/// Long enough for the new version to write to the Raft log.
const SHORT_TRIAL: &str = "lqx.trial_ms=40000";

pub fn build_keys() -> Result<Keys> {
    Keys::for_build(&Paths::new(&repository()))
}

/// Boots a copy of an installed disk.
async fn installed(lab: &mut Lab, image: &Path) -> Result<(Client, HostId, String)> {
    let disk = lab.file("disk.raw");
    media::copy(image, &disk)?;
    let machine = MachineConfig::new("host", Boot::Firmware)
        .disk(&disk)
        .start(lab.folder())?;
    identify(lab.keep(Appliance::enrol(machine, BOOT).await?)?).await
}

/// Installs a host with Secure Boot and a TPM from the ISO, which encrypts its state partition.
async fn install_sealed(lab: &mut Lab) -> Result<MachineConfig> {
    let disk = lab.file("disk.raw");
    media::blank(&disk, 8 << 30)?;
    let mut config = secure_boot::enrol(lab.folder(), "host")?.disk(&disk);
    config.tpm = Some(lab.file("tpm"));
    config.medium = Some(dist("limiquantix.iso")?);
    let machine = config.clone().start(lab.folder())?;
    let serial = machine.serial();
    serial.wait_for_screen("lab-disk-0", BOOT)?;
    serial.send("\rvda\r")?;
    serial.wait_for_screen("Press Enter to reboot|failed", BOOT)?;
    serial.wait_for_screen("Recovery key", secs(1))?;
    serial.send("\r")?;
    lab.keep(Appliance::enrol(machine, BOOT).await?)?;
    Ok(config)
}

fn is_sealed(status: &HostBoot) -> bool {
    status.secure_boot
        && status.state_encrypted
        && status.data_encrypted
        && status.sealed_pcrs == [7, 11, 12]
}

async fn identify(appliance: &Appliance) -> Result<(Client, HostId, String)> {
    let system = appliance.api.system_get().await?;
    println!(
        "{} is up after {:.0?}",
        system.version,
        appliance.machine.age()
    );
    Ok((
        appliance.api.clone(),
        system.host.context("no host ID")?,
        system.version,
    ))
}

async fn upload(api: &Client, host: HostId, image: Vec<u8>) -> Result<String> {
    let len = image.len() as u64;
    Ok(api
        .host_update(host, std::io::Cursor::new(image), len, None)
        .await?
        .next)
}

async fn reboot(api: &Client) -> Result<()> {
    Ok(api
        .system_power(&PowerRequest {
            action: PowerAction::Reboot,
        })
        .await?)
}

/// Waits until the host is ready, past its trial and as `wanted`.
async fn settled(
    api: &Client,
    host: HostId,
    wanted: impl Fn(&HostBoot) -> bool,
) -> Result<HostBoot> {
    let status = eventually("the host has settled", BOOT, async || {
        let status = tokio::time::timeout(secs(5), api.host_boot_get(host)).await??;
        let ready = api.health_get().await?.ready;
        Ok((ready && !status.on_trial && wanted(&status)).then_some(status))
    });
    status.await.inspect(|status| println!("{status:?}"))
}

/// Cuts the power, then starts the machine `config` with the same identity.
fn power_cycle<'a>(lab: &'a mut Lab, config: &MachineConfig) -> Result<&'a mut Appliance> {
    let access = lab.cut_power()?;
    let machine = config.clone().start(lab.folder())?;
    lab.keep(Appliance::known(machine, access)?)
}

fn flipped(mut image: Vec<u8>) -> Vec<u8> {
    let middle = image.len() / 2;
    image[middle] ^= 1;
    image
}

#[test]
fn secure_boot_refuses_one_flipped_byte() -> Result<()> {
    lab_test("secure_boot_refuses_one_flipped_byte", async |lab| {
        let (file, disk) = (lab.file("program.efi"), lab.file("disk.raw"));
        let config = secure_boot::enrol(lab.folder(), "host")?.disk(&disk);
        for program in [lab.file("loader.efi"), dist("limiquantix.efi")?] {
            let intact = fs::read(&program)?;
            for (bytes, expected) in [
                (flipped(intact.clone()), "Access Denied"),
                (intact, "starting"),
            ] {
                fs::write(&file, bytes)?;
                media::bootable(&disk, &file)?;
                let machine = config.clone().start(lab.folder())?;
                let verdict = machine
                    .serial()
                    .wait_for("Access Denied|starting", secs(120))?;
                ensure!(verdict == expected, "{}: {verdict}", program.display());
            }
        }
        Ok(())
    })
}

#[test]
fn a_sealed_host_updates_rotates_keys_rolls_back_and_recovers() -> Result<()> {
    let name = "a_sealed_host_updates_rotates_keys_rolls_back_and_recovers";
    lab_test_within(name, secs(2400), async |lab| {
        let copy = tempfile::tempdir()?;
        for file in Keys::directory(&Paths::new(&repository())).read_dir()? {
            let file = file?;
            fs::copy(file.path(), copy.path().join(file.file_name()))?;
        }
        let mut rotated = Keys::open(copy.path())?;
        rotated.rotate()?;
        let update = variant("99", "", &rotated)?;
        let disk = lab.file("disk.raw");
        media::blank(&disk, 8 << 30)?;
        let mut config = secure_boot::enrol(lab.folder(), "host")?.disk(&disk);
        config.tpm = Some(lab.file("tpm"));
        config.medium = Some(dist("limiquantix.iso")?);

        let machine = config.clone().start(lab.folder())?;
        let serial = machine.serial();
        serial.wait_for_screen("lab-disk-0", BOOT)?;
        serial.send("\rvda\r")?;
        serial.wait_for_screen("Press Enter to reboot|failed", BOOT)?;
        let key = serial.wait_for_screen(r"Recovery key: ([0-9-]{47})", secs(1))?;
        serial.send("\r")?;
        let state = &image::layout::places(8 << 30).context("no layout")?[1];
        let mut magic = [0; 8];
        fs::File::open(&disk)?.read_exact_at(&mut magic, state.start)?;
        ensure!(!serial.text().contains("Initramfs unpacking failed"));
        ensure!(&magic == b"LUKS\xba\xbe\0\x02");

        let (api, host, first) =
            identify(lab.keep(Appliance::enrol(machine, BOOT).await?)?).await?;
        let status = settled(&api, host, |_| true).await?;
        ensure!(status.secure_boot && status.state_encrypted && warnings(&status) == 0);
        ensure!(status.sealed_pcrs == [7, 11, 12]);
        ensure!(api.host_recovery_key(host).await?.recovery_key.0 == key);
        ensure!(!format!("{:?}", api.system_logs(None).await?).contains(&key));

        // The update is signed with the next key, unlocks unattended and retires the first key.
        upload(&api, host, update).await?;
        reboot(&api).await?;
        let status = settled(&api, host, |status| status.running == "99").await?;
        ensure!(status.previous.as_ref() == Some(&first) && status.sealed_pcrs == [7, 11, 12]);
        let retired = image::signing::sign_uki(&placeholder()?, &build_keys()?)?;
        refuses(&api, host, retired, "does not trust").await?;

        let appliance = lab.appliance()?;
        let serial = appliance.machine.serial();
        serial.wait_for_screen("Fingerprint", secs(60))?;
        serial.send("5b\r")?;
        serial.wait_for_screen("Sign in", secs(60))?;
        serial.send(&format!("{ADMIN}\r{}\r", appliance.access.password))?;
        serial.wait_for_screen("Rebooting into", secs(60))?;
        let status = settled(&api, host, |status| status.running == first).await?;
        ensure!(
            status
                .last_rollback
                .is_some_and(|cause| cause.starts_with("99: requested"))
        );

        // Firmware without the enrolled keys changes PCR 7.
        let mut reset = config.clone();
        reset.name = "reset".to_owned();
        let com2 = testbed::serial::SecondPort::add_to(&mut reset)?;
        let log = lab.file("com2.log");
        let appliance = power_cycle(lab, &reset)?;
        let serial = appliance.machine.serial();
        serial.wait_for(
            "(?s)measurements have changed.*Enter the recovery key",
            BOOT,
        )?;
        serial.send(&format!("{}\r", "1".repeat(40)))?;
        serial.wait_for("does not unlock this disk", secs(60))?;
        let serial = com2.connect(&log)?;
        serial.send("\r")?;
        serial.wait_for("Enter the recovery key", secs(60))?;
        serial.send(&format!("{key}\r"))?;
        let status = settled(&appliance.api, host, |status| {
            !status.sealed_pcrs.is_empty()
        })
        .await?;
        ensure!(!status.secure_boot && status.sealed_pcrs == [11, 12]);
        ensure!(!serial.text().contains(&key));

        // Checks resume after one boot, and include PCR 7 again.
        ensure!(
            appliance
                .api
                .host_tpm_suspend(host)
                .await?
                .sealed_pcrs
                .is_empty()
        );
        let appliance = power_cycle(lab, &config)?;
        settled(&appliance.api, host, |status| {
            status.sealed_pcrs == [7, 11, 12]
        })
        .await?;
        Ok(())
    })
}

/// A small, unsigned image of a newer version.
fn placeholder() -> Result<Vec<u8>> {
    let sections = [
        (".osrel", image::rootfs::os_release("100").into_bytes()),
        (".linux", vec![1; 1 << 20]),
    ];
    image::uki::assemble(&fs::read(testbed::artifacts::uki_stub()?)?, &sections)
}

async fn refuses_bad_images(api: &Client, host: HostId) -> Result<()> {
    let folder = tempfile::tempdir()?;
    let (keys, foreign) = (build_keys()?, Keys::open_or_create(folder.path())?);
    let signed = image::signing::sign_uki(&placeholder()?, &keys)?;
    for (image, cause) in [
        (placeholder()?, "not signed"),
        (
            image::signing::sign_uki(&placeholder()?, &foreign)?,
            "does not trust",
        ),
        (flipped(signed.clone()), "modified"),
        (signed[..signed.len() - 1].to_vec(), "truncated"),
        (signed[..signed.len() / 2].to_vec(), "truncated"),
    ] {
        refuses(api, host, image, cause).await?;
    }
    Ok(())
}

async fn refuses(api: &Client, host: HostId, image: Vec<u8>, cause: &str) -> Result<()> {
    let outcome = upload(api, host, image).await;
    ensure!(
        outcome
            .as_ref()
            .is_err_and(|error| error.to_string().contains(cause)),
        "expected `{cause}`: {outcome:?}"
    );
    ensure!(api.host_boot_get(host).await?.staged.is_none());
    Ok(())
}

#[test]
fn bad_images_are_refused_and_an_unhealthy_update_rolls_back() -> Result<()> {
    lab_test_within(
        "bad_images_are_refused_and_an_unhealthy_update_rolls_back",
        secs(1800),
        async |lab| {
            let (api, host, first) = installed(lab, &dist("limiquantix.raw")?).await?;
            let status = settled(&api, host, |_| true).await?;
            ensure!(!status.secure_boot && !status.tpm && !status.state_encrypted);
            ensure!(warnings(&status) == 2 && api.host_rollback(host).await.is_err());

            refuses_bad_images(&api, host).await?;

            let unhealthy = variant("99", &format!("{NO_NETWORK} {SHORT_TRIAL}"), &build_keys()?)?;
            upload(&api, host, without_engines(&unhealthy)?).await?;
            reboot(&api).await?;
            let status = settled(&api, host, |status| status.last_rollback.is_some()).await?;
            ensure!(status.running == first && status.staged.is_none());
            ensure!(
                status
                    .last_rollback
                    .is_some_and(|cause| cause.contains("network is down"))
            );
            Ok(())
        },
    )
}

/// Boots the test guest, which the host has without an upload.
async fn start_test_guest(api: &Client, host: HostId) -> Result<VmId> {
    let images = eventually("the test guest exists", BOOT, async || {
        Ok(Some(api.test_guest_create(host).await?))
    })
    .await?;
    let boot = BootSpec::Kernel {
        kernel: Ref::Id(images.kernel.id.0),
        initrd: Some(Ref::Id(images.initrd.id.0)),
        cmdline: "console=ttyS0 quiet no_timer_check".to_owned(),
    };
    let request = VmCreate::new("web".parse()?, Mib(256), boot);
    let vm = eventually("the VM exists", secs(120), async || {
        Ok(Some(api.vm_create(&request).await?.id))
    })
    .await?;
    start_in_time(api, vm).await?;
    let mut console = GuestConsole::open(api, vm).await?;
    console.wait_for("lqx-ready", secs(300)).await?;
    Ok(vm)
}

#[test]
fn a_live_update_keeps_the_guest_and_survives_a_power_cut() -> Result<()> {
    let name = "a_live_update_keeps_the_guest_and_survives_a_power_cut";
    lab_test_within(name, secs(2400), async |lab| {
        let (bad, good) = (lab.file("bad.efi"), lab.file("good.efi"));
        fs::write(&bad, live_variant("98", true)?)?;
        fs::write(&good, live_variant("99", false)?)?;
        let config = install_sealed(lab).await?;
        let (api, host, first) = identify(lab.appliance()?).await?;
        let platform = settled(&api, host, is_sealed).await?.platform;
        ensure!(platform.is_some());
        let lqx = Lqx::find(lab)?;
        lqx.login(lab, 0)?;
        let update = |file: &Path| format!("host update {host} {} --live", file.display());
        let vm = start_test_guest(&api, host).await?;
        let generation = api.vm_get(vm).await?.generation;

        println!("step 1: the old daemon replaces one that exits");
        let output = lqx.ends(1, &update(&bad))?;
        ensure!(output.contains("98: the new daemon failed: exited with status 1"));
        // The blocker changes once the daemon has read the slots.
        let blocker = Some("no previous version is installed");
        let status = settled(&api, host, |it| it.rollback_blocker.as_deref() == blocker).await?;
        ensure!(status.running == first && status.staged.is_none());
        ensure!(is_sealed(&status));

        println!("step 2: a good daemon stays, and upgrades the VM process");
        lqx.ends(0, &update(&good))?;
        let status = settled(&api, host, |_| true).await?;
        ensure!(status.running == "99" && status.booted.as_ref() == Some(&first));
        ensure!(status.failed_vm_upgrades.is_empty());
        ensure!(is_sealed(&status));
        ensure!(api.host_get(host).await?.version == "99");
        let log = format!("{:?}", api.system_logs(None).await?);
        let (_, after_trial) = log.split_once("the trial passed").context("no trial")?;
        ensure!(
            after_trial.contains("VMM live upgrade completed"),
            "{after_trial}"
        );
        // A reboot of the host would have restarted the VM.
        ensure!(api.vm_get(vm).await?.generation == generation);
        let mut console = GuestConsole::open(&api, vm).await?;
        console.line("lqx-request 1 clock").await?;
        console.wait_for("lqx-reply 1 ok", secs(60)).await?;

        println!("step 3: a power cut boots the new version, which unseals the state");
        let api = power_cycle(lab, &config)?.api.clone();
        let status = settled(&api, host, |status| status.previous.is_some()).await?;
        ensure!(status.running == "99" && status.booted.is_none());
        ensure!(status.previous == Some(first) && status.platform == platform);
        ensure!(is_sealed(&status) && warnings(&status) == 0);
        let console = lab.appliance()?.machine.serial().text();
        ensure!(!console.contains("Enter the recovery key"));
        Ok(())
    })
}

#[test]
#[ignore = "needs a built release"]
fn a_released_host_updates_and_resumes_its_suspended_vm() -> Result<()> {
    let name = "a_released_host_updates_and_resumes_its_suspended_vm";
    let older = Older::find()?.dist;
    lab_test_within(name, secs(2400), async |lab| {
        let unhealthy = variant("99", &format!("{NO_KVM} {SHORT_TRIAL}"), &build_keys()?)?;
        let (api, host, released) = installed(lab, &older.join("limiquantix.raw")).await?;
        let lqx = Lqx::find(lab)?;
        lqx.login(lab, 0)?;
        let appliance = lab.appliance()?;
        appliance
            .upload(KERNEL, ImageKind::Kernel, &older.join("guest/vmlinuz"))
            .await?;
        appliance
            .upload(INITRD, ImageKind::Initrd, &older.join("guest/initrd"))
            .await?;
        lqx.ends(0, &format!("network create {NETWORK} --subnet {SUBNET}"))?;
        let vm = start(&api, &demonstration_with_disk(&api, "web").await?)
            .await?
            .id;
        let mut console = GuestConsole::open(&api, vm).await?;
        console.ready(secs(240)).await?;
        let write = "dd if=/dev/urandom of=/tmp/bytes bs=64k count=16 && cp /tmp/bytes /data/bytes";
        console.run(write, secs(60)).await?;
        api.task_wait(api.vm_suspend(vm).await?.task, secs(120))
            .await?;

        // The released version must still open its state after a failed trial.
        upload(&api, host, unhealthy).await?;
        reboot(&api).await?;
        appliance
            .machine
            .serial()
            .wait_for("(?s)(?:BdsDxe: starting.*){3}", BOOT)?;
        appliance.ready(BOOT).await?;
        ensure!(identify(appliance).await?.2 == released);

        lqx.ends(
            0,
            &format!(
                "cluster update {} --reboot",
                dist("limiquantix.efi")?.display()
            ),
        )?;
        let status = api.host_boot_get(host).await?;
        ensure!(
            !status.on_trial && status.previous == Some(released),
            "{status:?}"
        );
        api.task_wait(api.vm_start(vm).await?.task, secs(180))
            .await?;
        let mut console = GuestConsole::open(&api, vm).await?;
        let compare = "sync && echo 3 >/proc/sys/vm/drop_caches && cmp /tmp/bytes /data/bytes";
        console.run(compare, secs(60)).await?;
        refuses_bad_images(&api, host).await?;
        ensure!(api.image_list().await?.items.len() == 2);

        settled(&api, host, |status| status.rollback_blocker.is_some()).await?;
        ensure!(
            lqx.ends(1, &format!("host rollback {host}"))?
                .contains("supports only level")
        );
        Ok(())
    })
}

/// Counts the warnings that any build would have.
fn warnings(status: &api::boot::HostBoot) -> usize {
    let all = status.warnings.iter();
    all.filter(|it| !it.starts_with("test build")).count()
}

fn bytes_written(appliance: &mut Appliance) -> Result<u64> {
    let disks = appliance
        .machine
        .qmp()
        .call("query-blockstats", json!({}))?;
    let disk = disks
        .as_array()
        .into_iter()
        .flatten()
        .find(|disk| disk["device"] == "disk0");
    disk.and_then(|disk| disk["stats"]["wr_bytes"].as_u64())
        .context("no disk statistics")
}

#[test]
#[ignore = "boots through firmware several times"]
fn an_update_survives_power_cuts() -> Result<()> {
    cut_power_during_updates("update_power_cuts", 2)
}

#[test]
#[ignore = "a soak test"]
fn soak_an_update_survives_ten_power_cuts() -> Result<()> {
    cut_power_during_updates("update_ten_power_cuts", 10)
}

/// Odd rounds cut the power while the image is written, even rounds during the reboot and trial.
fn cut_power_during_updates(name: &str, count: u32) -> Result<()> {
    lab_test_within(name, secs(7200), async |lab| {
        let seed = std::env::var("LQX_FIRST_SEED").unwrap_or_else(|_| "1".to_owned());
        let (mut api, host, mut running) = installed(lab, &dist("limiquantix.raw")?).await?;
        let config = MachineConfig::new("host", Boot::Firmware).disk(&lab.file("disk.raw"));
        let boot_time = lab.appliance()?.machine.age();
        settled(&api, host, |_| true).await?;
        for (round, random) in (1..=count).zip(Sha256::digest(&seed)) {
            // Each pair of rounds falls into the next part of its phase.
            let point =
                (f64::from((round - 1) / 2) + f64::from(random) / 256.0) / f64::from(count / 2);
            println!(
                "seed {seed}, round {round}: cutting the power at {:.0}%",
                point * 100.0
            );
            let next = format!("99.{round}");
            let image = without_engines(&variant(&next, "", &build_keys()?)?)?;
            let limit = bytes_written(lab.appliance()?)? + (image.len() as f64 * point) as u64;
            let client = api.clone();
            let staging = tokio::spawn(async move { upload(&client, host, image).await });
            if round % 2 == 1 {
                while !staging.is_finished() && bytes_written(lab.appliance()?)? < limit {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
            } else {
                staging.await??;
                reboot(&api).await?;
                tokio::time::sleep(boot_time.mul_f64(point)).await;
            }
            let cut = Instant::now();
            api = power_cycle(lab, &config)?.api.clone();
            let now = settled(&api, host, |_| true).await?.running;
            println!("{now} is up after {:.0?}", cut.elapsed());
            ensure!(now == next || (round % 2 == 1 && now == running));
            running = now;
        }
        Ok(())
    })
}
