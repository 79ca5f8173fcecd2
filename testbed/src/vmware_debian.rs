//! An OVA of a small Debian guest that works only on VMware's devices. Its initramfs has no disk
//! driver but `vmw_pvscsi`, and its static address is bound to `ens192`, the name that Debian's
//! udev gives to a NIC in PCI slot 192. The rest is as in [`crate::mbr_debian`].

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use image::base::mirror::Mirrors;
use image::tool::{run, tool};

use crate::artifacts::cache;
use crate::mbr_debian;
use crate::network::GUEST;

/// What the guest prints when its shell on COM1 is ready.
pub const READY: &str = "VMWARE-GUEST-READY";
/// The NIC's address in `debian.ovf`.
pub const MAC: &str = "00:50:56:8a:3c:71";
/// Commands for the guest's shell, with their output if it has found its devices.
pub const CHECKS: [(&str, &str); 7] = [
    ("cat /sys/class/dmi/id/bios_vendor", "SeaBIOS"),
    (
        "grep -E 'virtio|ahci|nvme|e1000' /proc/modules | wc -l",
        "0",
    ),
    ("cat /sys/class/scsi_host/*/proc_name", "vmw_pvscsi"),
    ("echo $(ls /sys/class/scsi_disk)", "0:0:0:0 0:0:1:0"),
    ("echo $(ls /sys/class/net)", "ens192 lo"),
    ("cat /sys/class/net/ens192/address", MAC),
    (
        "ip -o -4 address show ens192 | awk '{print $4}'",
        "10.0.2.70/24",
    ),
];

const SUITE: &str = "bookworm";
/// The size of the second disk in `debian.ovf`.
const DATA_DISK_BYTES: usize = 8 << 20;
const INITRAMFS_MODULES: [&str; 4] = ["vmw_pvscsi", "sd_mod", "crc32c_generic", "ext4"];
/// `init_on_free` keeps the memory that the guest frees after booting out of a migration.
const GRUB_CONFIG: &str = "linux (hd0,msdos1)/vmlinuz console=ttyS0 quiet no_timer_check \
    tsc=reliable init_on_free=1 mitigations=off\ninitrd (hd0,msdos1)/initrd.img\nboot\n";
/// The disks are probed in parallel, so either can be `sda`.
const MOUNT_ROOT: &str = "busybox mount -t devtmpfs dev /dev
until set -- /dev/sd?1; [ -b $1 ] && [ -b /dev/sda ] && [ -b /dev/sdb ]; do busybox sleep 0.2; done
busybox mount -t ext4 $1 /root && exec busybox switch_root /root /init
";
/// What udev needs to name a NIC, apart from libraries.
const UDEV_FILES: [&str; 4] = [
    "bin/udevadm",
    "lib/systemd/network/99-default.link",
    "lib/udev/rules.d/75-net-description.rules",
    "lib/udev/rules.d/80-net-setup-link.rules",
];

/// The reason why the guest cannot be built on this machine, if there is one.
pub fn missing() -> Option<&'static str> {
    if !rustix::process::geteuid().is_root() {
        return Some("building the Debian guest requires root");
    }
    let is_missing =
        mbr_debian::missing().is_some() || crate::needs::program("mmdebstrap").is_none();
    is_missing.then_some("GRUB or mmdebstrap is missing: `make testbed ONLY=vmware` installs them")
}

/// Writes the OVA to `path`.
pub fn ova(path: &Path) -> Result<()> {
    let work = tempfile::tempdir_in(path.parent().context("the OVA needs a directory")?)?;
    let descriptor = include_str!("vmware_debian/debian.ovf");
    mbr_debian::pack(path, work.path(), descriptor, &disks(work.path())?)
}

/// Creates the raw boot disk and data disk in `work`.
pub fn disks(work: &Path) -> Result<[PathBuf; 2]> {
    let root = work.join("root");
    let modules = mbr_debian::base_system(&root, &INITRAMFS_MODULES, MOUNT_ROOT)?;
    let nic_driver = modules.closure(&["vmxnet3"]).pop();
    let nic_driver = fs::read(nic_driver.context("the kernel has no vmxnet3 module")?)?;
    install(&root, "lib/vmxnet3.ko", &nic_driver)?;
    install(&root, "init", include_bytes!("vmware_debian/init.sh"))?;
    install(
        &root,
        "bin/workload",
        include_bytes!("vmware_debian/workload.sh"),
    )?;
    let interfaces = format!(
        "auto ens192\niface ens192 inet static\n  address {GUEST}\n  netmask 255.255.255.0\n"
    );
    install(&root, "etc/network/interfaces", interfaces.as_bytes())?;
    for folder in [
        "run",
        "var",
        "etc/network/if-pre-up.d",
        "etc/network/if-up.d",
    ] {
        fs::create_dir_all(root.join(folder))?;
    }
    symlink("/run", root.join("var/run"))?;
    install_udev(&root)?;

    let data = work.join("data.raw");
    let mut content = b"imported-data\n".to_vec();
    content.resize(DATA_DISK_BYTES, 0);
    fs::write(&data, content)?;
    Ok([mbr_debian::boot_disk(work, &root, GRUB_CONFIG)?, data])
}

fn install(root: &Path, name: &str, content: &[u8]) -> Result<()> {
    let path = root.join(name);
    fs::create_dir_all(path.parent().context("a file in a directory")?)?;
    fs::write(&path, content)?;
    Ok(fs::set_permissions(
        path,
        fs::Permissions::from_mode(0o755),
    )?)
}

/// Copies udev and only the libraries that it loads, which keeps the import and migration short.
fn install_udev(root: &Path) -> Result<()> {
    let packages = udev_packages()?;
    for name in UDEV_FILES {
        install(root, name, &fs::read(packages.join(name))?)?;
    }
    symlink("/bin/udevadm", root.join("lib/systemd/systemd-udevd"))?;
    let loader = packages.join("lib/x86_64-linux-gnu/ld-linux-x86-64.so.2");
    install(root, "lib64/ld-linux-x86-64.so.2", &fs::read(&loader)?)?;
    let listing = run(std::process::Command::new(loader)
        .current_dir(&packages)
        .args([
            "--library-path",
            "lib/x86_64-linux-gnu:usr/lib/x86_64-linux-gnu",
        ])
        .args(["--list", "bin/udevadm"]))?;
    let listing = String::from_utf8(listing)?;
    for line in listing.lines().filter(|line| line.starts_with("\tlib")) {
        let name = line.split_whitespace().nth(2).context("a library's path")?;
        install(root, name, &fs::read(packages.join(name))?)?;
    }
    Ok(())
}

/// Debian's udev and its dependencies, unpacked. They are downloaded once and cached.
fn udev_packages() -> Result<PathBuf> {
    let parent = cache().join("debian-udev");
    let folder = parent.join(SUITE);
    if !folder.is_dir() {
        fs::create_dir_all(&parent)?;
        let work = tempfile::tempdir_in(&parent)?;
        let (unpacked, mirror) = (work.path().join("root"), Mirrors::of_this_host().debian);
        run(tool("mmdebstrap")
            .args(["--mode=root", "--variant=extract", "--architectures=amd64"])
            .args(["--include=udev", SUITE])
            .arg(&unpacked)
            .arg(format!("deb {mirror} {SUITE} main")))?;
        fs::rename(unpacked, &folder)?;
    }
    Ok(folder)
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;
    use crate::expect::secs;
    use crate::serial::Serial;
    use crate::{needs, process};

    /// The control for the appliance test: if this fails too, the fault is in the guest.
    #[test]
    #[ignore = "boots a guest in QEMU: make test-full ONLY=vmware"]
    fn the_guest_works_on_the_devices_of_qemu() -> Result<()> {
        if let Some(reason) = missing() {
            needs::skip("the_guest_works_on_the_devices_of_qemu", reason);
            return Ok(());
        }
        let work = tempfile::tempdir()?;
        let listener = UnixListener::bind(work.path().join("serial"))?;
        let mut command = process::mortal("qemu-system-x86_64");
        let arguments = format!(
            "-nodefaults -display none -no-reboot -machine q35,sata=off -cpu max -m 192 \
             -global ICH9-LPC.acpi-pci-hotplug-with-bridge-support=off -serial unix:serial \
             -device pcie-root-port,id=a,chassis=1,slot=160 -device pvscsi,bus=a \
             -device pcie-root-port,id=b,chassis=2,slot=192 \
             -netdev user,id=lan,restrict=on -device vmxnet3,bus=b,netdev=lan,mac={MAC}"
        );
        command.current_dir(work.path()).args(arguments.split(' '));
        for (target, disk) in disks(work.path())?.iter().enumerate() {
            let drive = format!("if=none,id=d{target},format=raw,file={}", disk.display());
            let device = format!("scsi-hd,drive=d{target},scsi-id={target}");
            command.args(["-drive", &drive, "-device", &device]);
        }
        let mut qemu = process::spawn(command)?;
        let stream = process::accept(&listener, &mut qemu)?;
        let checked = check(&Serial::new(stream, &work.path().join("serial.log"))?);
        qemu.kill()?;
        qemu.wait()?;
        checked
    }

    fn check(serial: &Serial) -> Result<()> {
        serial.wait_for(READY, secs(900))?;
        let workload = "workload run >/dev/console & workload advance && workload stop && \
            test $(workload verify) -ge 2 && echo intact";
        let commands = CHECKS.into_iter().chain([(workload, "intact")]);
        for (number, (command, expected)) in commands.enumerate() {
            serial.send(&format!("echo result''{number}=\"$({command})\"=\n"))?;
            let output = serial.wait_for(&format!("(?s)result{number}=(.*?)="), secs(300))?;
            anyhow::ensure!(output == expected, "`{command}` printed {output:?}");
        }
        Ok(())
    }
}
