//! From the medium to the disk, as a newcomer does it: UEFI, ISO, an empty machine.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use api::ErrorCode;
use api::system::Mode;
use testbed::accel::KERNEL_ARGUMENTS;
use testbed::artifacts::{self, dist};
use testbed::console::Facts;
use testbed::expect::{eventually, secs};
use testbed::lab::{Appliance, BOOT, Lab, lab_test, lab_test_within};
use testbed::machine::{Boot, Hardware, Machine, MachineConfig};
use testbed::media;
use testbed::netboot::BootNetwork;
use testbed::release::{variant, without_engines};
use testbed::web::{Page, Web};

use crate::boot::build_keys;

/// Figures of the issue: it installs and runs on a host of 2 GiB and 8 GB.
const DISK_BYTES: u64 = 8_000_000_000;

fn from_iso(lab: &Lab, hardware: Hardware, disk: &Path, seed: Option<&str>) -> Result<Machine> {
    let mut config = MachineConfig::new("installer", Boot::Firmware).disk(disk);
    config.hardware = hardware;
    config.medium = Some(dist("limiquantix.iso")?);
    if let Some(text) = seed {
        let path = lab.file("seed.raw");
        media::seed(&path, text)?;
        config.seed = Some(path);
    }
    config.start(lab.folder())
}

/// Installs to `disk` from the ISO, and enrols the installed host as the lab's appliance.
async fn install_from_seed(lab: &mut Lab, disk: &Path) -> Result<()> {
    media::blank(disk, DISK_BYTES)?;
    let seed = "[install]\ndisk = \"lab-disk-0\"\nerase = \"lab-disk-0\"\nhostname = \"seeded\"\n";
    let machine = from_iso(lab, Hardware::Older, disk, Some(seed))?;
    // `BOOT` is the time for one boot. OVMF names the boot entry when the second one begins.
    (machine.serial()).wait_for(r#""limiquantix" from HD\(1,GPT,"#, BOOT)?;
    lab.keep(Appliance::enrol(machine, BOOT).await?)?;
    Ok(())
}

/// The medium stays in, as it does in a real rack. The machine has SATA disks.
#[test]
fn a_seed_installs_without_anybody() -> Result<()> {
    lab_test("a_seed_installs_without_anybody", async |lab| {
        let disk = lab.file("disk.raw");
        install_from_seed(lab, &disk).await?;
        let appliance = lab.appliance()?;
        let system = appliance.api.system_get().await?;
        ensure!(system.mode == Mode::Run, "{system:?}");
        ensure!(
            system
                .hostname
                .as_ref()
                .is_some_and(|name| name.as_str() == "seeded"),
            "{system:?}"
        );
        let hosts = appliance.api.host_list().await?.items;
        ensure!(hosts.len() == 1 && hosts[0].inventory.kvm, "{hosts:?}");
        Ok(())
    })
}

#[test]
fn an_installer_boots_the_updated_system() -> Result<()> {
    lab_test("an_installer_boots_the_updated_system", async |lab| {
        let disk = lab.file("disk.raw");
        let next = without_engines(&variant("99.0", KERNEL_ARGUMENTS, &build_keys()?)?)?;
        install_from_seed(lab, &disk).await?;
        let appliance = lab.appliance()?;
        let hosts = appliance.api.host_list().await?.items;

        // Another version is written beside the one that runs.
        let name = &hosts[0].name;
        eventually("this version is known to be good", secs(120), async || {
            let (file, len) = (std::io::Cursor::new(next.clone()), next.len() as u64);
            match appliance.api.host_update(name, file, len, None).await {
                Err(error) if error.code() == Some(ErrorCode::NotReady) => Ok(None),
                written => Ok(Some(written?)),
            }
        })
        .await?;

        // With the medium first in the boot order and the same seed, the installer must boot the
        // installed system: the updated version, with the enrolled administrator. This machine
        // has fresh UEFI variables, like a host that was installed without a boot entry.
        let access = lab.cut_power()?;
        let id = media::disk_guid(&disk)?;
        let mut config = MachineConfig::new("installed", Boot::Firmware).disk(&disk);
        config.hardware = Hardware::Older;
        config.medium = Some(dist("limiquantix.iso")?);
        config.medium_first = true;
        config.seed = Some(lab.file("seed.raw"));
        let machine = config.start(lab.folder())?;
        machine
            .serial()
            .wait_for_screen("holds a finished install", BOOT)?;
        let appliance = lab.keep(Appliance::known(machine, access)?)?;
        appliance.ready(BOOT).await?;
        let system = appliance.api.system_get().await?;
        ensure!(system.mode == Mode::Run, "{system:?}");
        ensure!(system.version == "99.0", "{system:?}");
        ensure!(media::disk_guid(&disk)? == id, "the disk was reinstalled");
        for name in ["installer", "installed"] {
            // OVMF prints the label of each boot entry that it starts.
            let log = std::fs::read(lab.file(&format!("{name}.serial.log")))?;
            ensure!(
                String::from_utf8_lossy(&log).contains("\"limiquantix\" from HD(1,GPT,"),
                "machine `{name}` did not boot through the UEFI boot entry"
            );
        }
        Ok(())
    })
}

/// A disk with something on it and a seed that does not say it may go: nothing is written, and the screen says why.
#[test]
fn a_disk_with_data_is_not_touched_without_consent() -> Result<()> {
    lab_test(
        "a_disk_with_data_is_not_touched_without_consent",
        async |lab| {
            let disk = lab.file("disk.raw");
            // Another, installed system: the case where guessing would hurt most.
            media::copy(&dist("limiquantix.raw")?, &disk)?;
            let before = media::digest(&disk)?;
            // Its own boot entry would win; the medium is what is to be booted.
            let mut config = MachineConfig::new("installer", Boot::Firmware).disk(&disk);
            config.medium = Some(dist("limiquantix.iso")?);
            config.medium_first = true;
            // The installed system would boot next, and write to its own disk.
            config.no_reboot = true;
            let seed = lab.file("seed.raw");
            media::seed(&seed, "[install]\ndisk = \"lab-disk-0\"\n")?;
            config.seed = Some(seed);
            let mut machine = config.start(lab.folder())?;
            machine
                .serial()
                .wait_for_screen("(?i)(consent|not blank|erase)", BOOT)?;
            machine.cut_power()?;
            ensure!(media::digest(&disk)? == before, "the disk was written to");
            Ok(())
        },
    )
}

/// By hand, over the serial line, from a stick onto an NVMe disk.
#[test]
fn a_person_installs_with_the_keyboard() -> Result<()> {
    lab_test("a_person_installs_with_the_keyboard", async |lab| {
        let disk = lab.file("disk.raw");
        media::blank(&disk, DISK_BYTES)?;
        let machine = from_iso(lab, Hardware::Server, &disk, None)?;
        let serial = machine.serial();
        let short: Duration = secs(60);
        serial.wait_for_screen("Install: choose the disk", BOOT)?;
        serial.wait_for_screen("lab-disk-0", short)?;
        serial.send("\r")?;
        serial.wait_for_screen("This disk is blank", short)?;
        // The name has to be typed: one key too many must not erase anything.
        serial.send("nvme0n1")?;
        serial.wait_for_screen("install onto it: nvme0n1_", short)?;
        serial.send("\r")?;
        let appliance = lab.keep(Appliance::enrol(machine, BOOT).await?)?;
        ensure!(appliance.api.system_get().await?.mode == Mode::Run);
        Ok(())
    })
}

/// The installer booted over the network, as a PXE server would: kernel and initramfs are handed over, the rest comes by HTTP.
fn from_network(lab: &Lab, name: &str, disk: &Path, arguments: &str) -> Result<Machine> {
    from_network_with(lab, name, disk, arguments, None)
}

/// The same in a network that publishes what is to be booted.
fn from_network_with(
    lab: &Lab,
    name: &str,
    disk: &Path,
    arguments: &str,
    published: Option<String>,
) -> Result<Machine> {
    let boot = Boot::Direct {
        kernel: dist("vmlinux")?,
        initrd: artifacts::initrd()?,
        arguments: format!(
            "{} {KERNEL_ARGUMENTS} {arguments}",
            image::uki::COMMAND_LINE
        ),
    };
    let mut config = MachineConfig::new(name, boot).disk(disk);
    config.outside = true;
    config.published = published;
    // Handed over once more, the kernel would install once more: this machine's restart is to be seen, not carried out.
    config.no_reboot = true;
    config.start(lab.folder())
}

/// `lqx.seed=URL`: nobody touches it, there is no medium, and it comes up from a disk that was blank.
#[test]
#[ignore = "on request: `make testbed ONLY=a_seed_from_a_url`"]
fn a_seed_from_a_url_installs_over_the_network() -> Result<()> {
    lab_test("a_seed_from_a_url_installs_over_the_network", async |lab| {
        let disk = lab.file("disk.raw");
        media::blank(&disk, DISK_BYTES)?;
        let seed = "[install]\ndisk = \"lab-disk-0\"\nhostname = \"from-url\"\n";
        let web = Web::serve(vec![
            ("/seed.toml", Page::Bytes(seed.into())),
            ("/limiquantix.efi", Page::File(dist("limiquantix.efi")?)),
        ])?;
        let arguments = format!(
            "lqx.allow_bios=1 lqx.seed={} lqx.uki={}",
            web.url("/seed.toml"),
            web.url("/limiquantix.efi")
        );
        let mut installer = from_network(lab, "installer", &disk, &arguments)?;
        installer.wait_off(BOOT)?;
        let machine = MachineConfig::new("installed", Boot::Firmware)
            .disk(&disk)
            .start(lab.folder())?;
        let appliance = lab.keep(Appliance::enrol(machine, BOOT).await?)?;
        let system = appliance.api.system_get().await?;
        ensure!(system.mode == Mode::Run, "{system:?}");
        ensure!(
            system
                .hostname
                .as_ref()
                .is_some_and(|name| name.as_str() == "from-url"),
            "{system:?}"
        );
        Ok(())
    })
}

/// A machine that its firmware has loaded from the network was told nothing: it asks that network, and finds UKI and seed there.
#[test]
#[ignore = "on request: `make testbed ONLY=what_a_network_publishes`"]
fn what_a_network_publishes_is_installed_without_a_word() -> Result<()> {
    let name = "what_a_network_publishes_is_installed_without_a_word";
    lab_test(name, async |lab| {
        let disk = lab.file("disk.raw");
        media::blank(&disk, DISK_BYTES)?;
        let seed = "[install]\ndisk = \"lab-disk-0\"\n";
        let web = Web::serve(vec![
            ("/seed.toml", Page::Bytes(seed.into())),
            ("/limiquantix.efi", Page::File(dist("limiquantix.efi")?)),
        ])?;
        let published = Some(web.url("/limiquantix.efi"));
        let mut installer =
            from_network_with(lab, "installer", &disk, "lqx.allow_bios=1", published)?;
        installer.wait_off(BOOT)?;
        let machine = MachineConfig::new("installed", Boot::Firmware).disk(&disk);
        Appliance::enrol(machine.start(lab.folder())?, BOOT).await?;
        Ok(())
    })
}

/// UEFI firmware that finds nothing on its disk boots from a network of the example's servers, by PXE and by HTTP boot; nobody touches the machine, and it comes
/// up from its own disk.
#[test]
#[ignore = "on request, as root: `make testbed ONLY=firmware_boots_from_a_network`"]
fn firmware_boots_from_a_network_and_the_machine_installs_itself() -> Result<()> {
    let name = "firmware_boots_from_a_network_and_the_machine_installs_itself";
    lab_test_within(name, secs(1800), async |lab| {
        let published = lab.file("published");
        std::fs::create_dir_all(&published)?;
        std::fs::copy(
            dist("pxe/limiquantix.efi")?,
            published.join("limiquantix.efi"),
        )?;
        let seed = "[install]\ndisk = \"lab-disk-0\"\n";
        std::fs::write(published.join("seed.toml"), seed)?;
        let network = BootNetwork::start(&published, "")?;
        // Firmware tries PXE first, if it may.
        for (way, may_pxe, says) in [
            ("pxe", "y", "Start PXE over IPv4"),
            ("http", "n", "Start HTTP Boot over IPv4"),
        ] {
            let began = Instant::now();
            let disk = lab.file(&format!("{way}.raw"));
            media::blank(&disk, DISK_BYTES)?;
            let mut config = MachineConfig::new(way, Boot::Firmware).disk(&disk);
            config.namespace = Some((network.namespace(), 0));
            let options = ["IPv4", "IPv6"].map(|protocol| {
                let name = format!("opt/org.tianocore/{protocol}PXESupport");
                (name, may_pxe.to_owned())
            });
            config.firmware_options = options.to_vec();
            let mut machine = config.start(lab.folder())?;
            Facts::wait(&mut machine, secs(600), |_| ())?;
            let said = String::from_utf8_lossy(&std::fs::read(machine.log())?).into_owned();
            ensure!(said.contains(says), "its firmware does not say `{says}`");
            println!("by {way}: installed and up after {:.0?}", began.elapsed());
        }
        Ok(())
    })
}

/// A seed that is not to be had, or is none: the screen says what failed and why, nothing is written, and a person can go on.
#[test]
fn a_bad_seed_url_is_told_and_a_person_goes_on() -> Result<()> {
    lab_test("a_bad_seed_url_is_told_and_a_person_goes_on", async |lab| {
        let web = Web::serve(vec![(
            "/garbage",
            Page::Bytes(b"\x00<html>no</html>".into()),
        )])?;
        for (name, path, why) in [
            ("missing", "/seed.toml", "could not fetch the seed"),
            ("garbage", "/garbage", "the seed is not valid"),
        ] {
            let disk = lab.file(&format!("{name}.raw"));
            media::blank(&disk, DISK_BYTES)?;
            let arguments = format!("lqx.seed={}", web.url(path));
            let mut machine = from_network(lab, name, &disk, &arguments)?;
            let serial = machine.serial();
            serial.wait_for_screen("Check failed", BOOT)?;
            serial.wait_for_screen(why, secs(10))?;
            serial.wait_for_screen("lab-disk-0", secs(60))?;
            serial.send("\r")?;
            serial.wait_for_screen("This disk is blank", secs(60))?;
            ensure!(machine.is_on());
            machine.cut_power()?;
            ensure!(untouched(&disk)?, "the disk was written to");
        }
        Ok(())
    })
}

/// A blank disk takes no space until something is written.
fn untouched(disk: &Path) -> Result<bool> {
    use std::os::unix::fs::MetadataExt;
    Ok(std::fs::metadata(disk)?.blocks() == 0)
}
