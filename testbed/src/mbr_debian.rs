//! An OVA of a small BIOS guest without virtio modules: Debian's GRUB in the MBR, Debian's kernel,
//! and an ext4 partition with Debian's BusyBox. It is built in seconds and without root.

use std::fs::{self, File};
use std::ops::Range;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use image::base::packages::PackageSet;
use image::paths::Paths;
use image::tool::{run, tool};

use crate::artifacts::{repository, unpacked};
use crate::initramfs::Initramfs;
use crate::media;
use crate::modules::Modules;

/// What the guest prints when its shell on COM1 is ready.
pub const READY: &str = "MBR-GUEST-READY";

/// The bytes of a boot disk that hold its file system.
pub const PARTITION: Range<usize> = MIB as usize..(DISK_MIB * MIB) as usize;

const MIB: u64 = 1 << 20;
/// The size of the disk in `mbr_debian.ovf`. The partition begins at 1 MiB.
const DISK_MIB: u64 = 64;
const GRUB: &str = "/usr/lib/grub/i386-pc";
const GRUB_MODULES: [&str; 4] = ["biosdisk", "part_msdos", "ext2", "linux"];
/// The guest's only modules.
const MODULES: [&str; 5] = ["ahci", "sd_mod", "crc32c_generic", "ext4", "e1000e"];

/// `pci=nomsi` leaves the guest only INTx, as in an old operating system. `init_on_free` keeps the
/// memory that it frees after booting out of a migration.
const GRUB_CONFIG: &str = "linux (hd0,msdos1)/vmlinuz console=tty0 console=ttyS0 quiet pci=nomsi \
    no_timer_check tsc=reliable init_on_free=1\ninitrd (hd0,msdos1)/initrd.img\nboot\n";
const MOUNT_ROOT: &str = "busybox mount -t devtmpfs dev /dev
until [ -b /dev/sda1 ]; do busybox sleep 0.1; done
busybox mount -t ext4 /dev/sda1 /root && exec busybox switch_root /root /init
";
const INIT: &str = "#!/bin/busybox sh
export PATH=/bin PS1=
busybox mount -t proc proc /proc
busybox mount -t sysfs sys /sys
busybox mount -t devtmpfs dev /dev
busybox --install -s /bin
echo MBR-GUEST-READY
exec sh
";

/// The reason why the OVA cannot be built on this machine, if there is one.
pub fn missing() -> Option<&'static str> {
    let has_grub = Path::new(GRUB).is_dir() && crate::needs::program("grub-mkimage").is_some();
    (!has_grub).then_some("grub-pc-bin is not installed: `make testbed ONLY=bios` installs it")
}

/// Writes the OVA to `path`.
pub fn ova(path: &Path) -> Result<()> {
    let work = tempfile::tempdir_in(path.parent().context("the OVA needs a directory")?)?;
    let (work, descriptor) = (work.path(), include_str!("mbr_debian.ovf"));
    pack(path, work, descriptor, &[disk(work)?])
}

/// Creates the guest's raw disk in `work`.
pub fn disk(work: &Path) -> Result<PathBuf> {
    let root = work.join("root");
    base_system(&root, &MODULES, MOUNT_ROOT)?;
    fs::write(root.join("init"), INIT)?;
    fs::set_permissions(root.join("init"), fs::Permissions::from_mode(0o755))?;
    boot_disk(work, &root, GRUB_CONFIG)
}

/// Creates a bootable raw disk in `work`, with the files below `root`.
pub(crate) fn boot_disk(work: &Path, root: &Path, grub_config: &str) -> Result<PathBuf> {
    let disk = work.join("disk.raw");
    media::blank(&disk, DISK_MIB * MIB)?;
    run(tool("mke2fs")
        .args(["-q", "-t", "ext4", "-E", &format!("offset={MIB}"), "-d"])
        .args([root, disk.as_path()])
        .arg(format!("{}M", DISK_MIB - 1)))?;
    install_grub(work, &disk, grub_config)?;
    Ok(disk)
}

/// Writes an OVA of raw `disks`, which `descriptor` names `debian-disk1.vmdk` and so on.
pub(crate) fn pack(path: &Path, work: &Path, descriptor: &str, disks: &[PathBuf]) -> Result<()> {
    let mut names = vec!["debian.ovf".to_owned()];
    fs::write(work.join(&names[0]), descriptor)?;
    for disk in disks {
        let name = format!("debian-disk{}.vmdk", names.len());
        run(tool("qemu-img")
            .args(["convert", "-f", "raw", "-O", "vmdk"])
            .args(["-o", "subformat=streamOptimized"])
            .args([disk, &work.join(&name)]))?;
        names.push(name);
    }
    run(tool("tar")
        .args(["--format=ustar", "-cf"])
        .arg(path)
        .arg("-C")
        .arg(work)
        .args(names))?;
    Ok(())
}

/// Installs the kernel, BusyBox, and an initramfs that loads `drivers` and runs `mount_root`.
/// Returns all modules of that kernel.
pub(crate) fn base_system(root: &Path, drivers: &[&str], mount_root: &str) -> Result<Modules> {
    let busybox = unpacked("bin/busybox").context("no BusyBox among the guest packages")?;
    let kernel = PackageSet::KERNEL.unpack(&Paths::new(&repository()))?.root;
    let mut versions = fs::read_dir(kernel.join("lib/modules"))?;
    let version = versions.next().context("the kernel has no modules")??;

    let mut initrd = Initramfs::default();
    for folder in ["bin", "dev", "root"] {
        initrd.dir(folder)?;
    }
    initrd.console()?;
    initrd.copy("bin/busybox", 0o755, &busybox)?;
    let mut script = "#!/bin/busybox sh\nexport PATH=/bin\n".to_owned();
    let modules = Modules::read(&version.path())?;
    for module in modules.closure(drivers) {
        let name = module.file_name().unwrap_or_default().to_string_lossy();
        initrd.copy(&name, 0o644, &module)?;
        script += &format!("busybox insmod /{name}\n");
    }
    initrd.file("init", 0o755, (script + mount_root).as_bytes())?;

    for folder in ["bin", "dev", "proc", "sys", "tmp"] {
        fs::create_dir_all(root.join(folder))?;
    }
    let vmlinuz = format!("boot/vmlinuz-{}", version.file_name().display());
    fs::copy(kernel.join(vmlinuz), root.join("vmlinuz"))?;
    fs::write(root.join("initrd.img"), initrd.finish()?)?;
    fs::copy(busybox, root.join("bin/busybox"))?;
    Ok(modules)
}

/// Writes the partition table, GRUB's boot sector, and GRUB's core image behind it.
fn install_grub(work: &Path, disk: &Path, grub_config: &str) -> Result<()> {
    let (config, core) = (work.join("grub.cfg"), work.join("core.img"));
    fs::write(&config, grub_config)?;
    run(tool("grub-mkimage")
        .args(["-O", "i386-pc", "-p", "(hd0,msdos1)/", "-c"])
        .arg(config)
        .arg("-o")
        .arg(&core)
        .args(GRUB_MODULES)
        .arg("boot"))?;
    let mut mbr = fs::read(Path::new(GRUB).join("boot.img"))?;
    // One active Linux partition, addressed by LBA only.
    let [first, count] = [MIB, (DISK_MIB - 1) * MIB].map(|it| ((it / 512) as u32).to_le_bytes());
    let entry = [
        [0x80, 0xfe, 0xff, 0xff],
        [0x83, 0xfe, 0xff, 0xff],
        first,
        count,
    ];
    mbr[446..510].fill(0);
    mbr[446..462].copy_from_slice(entry.as_flattened());
    let disk = File::options().write(true).open(disk)?;
    Ok(disk.write_all_at(&[mbr, fs::read(core)?].concat(), 0)?)
}
