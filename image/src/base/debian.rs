//! The development base, assembled from the packages of `debian.lock`.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use super::lock::Lock;
use super::needs::Needs;
use super::ovmf_pvscsi::{self, PvscsiFirmware};
use super::packages::{COMPRESSED_MODULES, PackageSet, PackageTree, one_kernel};
use super::{BaseSystem, PackageRecord};
use crate::digest::Inputs;
use crate::kernel;
use crate::libraries;
use crate::modules::Modules;
use crate::paths::Paths;
use crate::tree::Tree;

/// Modules that most boots load, besides the start modules. They are stored uncompressed to load
/// quickly; all others stay compressed, because the root file system is in RAM.
const COMMON_MODULES: [&str; 8] = [
    "kvm-amd",
    "ahci",
    "sd_mod",
    "sr_mod",
    "virtio_blk",
    "virtio_net",
    "nft_ct",
    "squashfs",
];

/// The unpacked packages of one role set.
#[derive(Debug)]
pub struct Unpacked {
    /// The root of what was unpacked.
    pub root: PathBuf,
    /// The version of the one kernel in it.
    pub kernel_version: String,
    /// Its bzImage.
    pub vmlinuz: PathBuf,
    /// What was unpacked.
    pub packages: Vec<PackageRecord>,
    /// Changes with the packages.
    pub digest: String,
}

/// The modules that are stored uncompressed.
pub(super) fn uncompressed_modules(needs: &Needs) -> Vec<String> {
    let mut common = needs.start_modules();
    common.extend(COMMON_MODULES.map(String::from));
    common
}

/// Adds the boot loader and the guests' firmware. Returns the paths of the EFI stub and the loader.
pub(super) fn add_uefi_files(
    tree: &mut Tree,
    root: &Path,
    pvscsi: &PvscsiFirmware,
    bios: &Path,
) -> Result<(PathBuf, PathBuf)> {
    let boot = root.join("usr/lib/systemd/boot/efi");
    let (stub, boot_loader) = (
        boot.join("linuxx64.efi.stub"),
        boot.join("systemd-bootx64.efi"),
    );
    tree.file(
        "usr/lib/limiquantix/systemd-bootx64.efi",
        0o644,
        &boot_loader,
    )?;
    super::guest_firmware::add(tree, root, pvscsi, bios)?;
    Ok((stub, boot_loader))
}

/// The host's base.
pub fn prepare(paths: &Paths, needs: &Needs) -> Result<BaseSystem> {
    let lock = Lock::read(paths)?;
    let unpacked = with_kernel(PackageSet::KERNEL.unpack(paths)?)?;
    let host = PackageSet::HOST.unpack(paths)?;
    let root = &host.root;
    let modules = Modules::read(&unpacked.root, &unpacked.kernel_version)?;

    let mut tree = Tree::default();
    let pvscsi = ovmf_pvscsi::prepare(paths)?;
    let bios = super::seabios::prepare(paths)?;
    let (stub, boot_loader) = add_uefi_files(&mut tree, root, &pvscsi, &bios)?;
    for program in needs.programs.keys() {
        let from = fs::canonicalize(root.join(program))
            .with_context(|| format!("no package in debian.lock provides /{program}"))?;
        tree.file(program, 0o755, &from)?;
    }
    libraries::add(&mut tree, root)?;
    let common = uncompressed_modules(needs);
    let compressed = unpacked.root.join(COMPRESSED_MODULES);
    modules.select(&needs.all_modules())?.put_compressed_into(
        &mut tree,
        &compressed,
        &modules.select(&common)?,
    )?;
    let config = format!("boot/config-{}", unpacked.kernel_version);
    let config = fs::read_to_string(unpacked.root.join(config))?;
    needs.check(&tree, &modules, Some(&config))?;

    Ok(BaseSystem {
        kind: "debian",
        vmlinuz: unpacked.vmlinuz,
        kernel_version: unpacked.kernel_version,
        stub,
        boot_loader,
        tree,
        reader_drivers: needs.reader_drivers(&modules, Some(&compressed))?,
        os_release: format!("ID=debian\nVERSION_CODENAME={}\n", lock.suite),
        packages: [
            unpacked.packages,
            host.packages,
            vec![ovmf_pvscsi::record()],
        ]
        .concat(),
        digest: Inputs::default()
            .value("kernel", unpacked.digest)
            .value("host", host.digest)
            .file("pvscsi", &pvscsi.code)?
            .file("lqx4", &pvscsi.lqx4)?
            .file("bios", &bios)?
            .value("uncompressed", common.join(" "))
            .finish(),
    })
}

/// The demonstration guest's packages, unpacked.
pub fn prepare_guest(paths: &Paths) -> Result<Unpacked> {
    with_kernel(PackageSet::GUEST.unpack(paths)?)
}

/// The kernel of a later release that tests boot, unpacked.
pub fn prepare_newer_guest(paths: &Paths) -> Result<Unpacked> {
    with_kernel(PackageSet::NEWER_GUEST.unpack(paths)?)
}

/// Finds the kernel in `tree`.
fn with_kernel(tree: PackageTree) -> Result<Unpacked> {
    let PackageTree {
        root,
        packages,
        digest,
    } = tree;
    let kernel_version = one_kernel(&root)?;
    let vmlinuz = root.join(format!("boot/vmlinuz-{kernel_version}"));
    let told = kernel::version(&fs::read(&vmlinuz)?)?;
    if told != kernel_version {
        bail!("{} reports unexpected version {told}", vmlinuz.display());
    }
    Ok(Unpacked {
        root,
        kernel_version,
        vmlinuz,
        packages,
        digest,
    })
}
