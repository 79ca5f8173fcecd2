//! Boots an installed disk without firmware, with the lab agent added to the initramfs.

use std::fs;
use std::path::Path;

use anyhow::Result;

use super::RAFT_ARGUMENTS;
use crate::accel::KERNEL_ARGUMENTS;
use crate::artifacts::{self, dist, modules_of};
use crate::initramfs::Initramfs;
use crate::machine::{Boot, MachineConfig};
use crate::modules::Modules;
use crate::{media, runner};

/// What our helper needs loaded before the product's own module loading has run.
const HELPER_MODULES: &[&str] = &["virtio_pci", "virtio_console"];

/// The configuration of a machine that boots an installed disk with kernel and initramfs handed over, and our helper.
/// `folder` gets the joined initramfs.
pub fn direct(folder: &Path, disk: &Path) -> Result<MachineConfig> {
    let boot = direct_boot(&folder.join("initrd"), &artifacts::initrd()?, disk)?;
    let mut config = MachineConfig::new("appliance", boot).disk(disk);
    config.agent = true;
    Ok(config)
}

/// How such a machine boots with this initramfs of the product, which is joined with our helper in the file `initrd`.
pub fn direct_boot(initrd: &Path, product: &Path, disk: &Path) -> Result<Boot> {
    if !initrd.is_file() {
        // The kernel unpacks any number of archives, one after another; ours is plain and goes first, because the
        // compressed form has no end that something could follow.
        let mut joined = helper_archive()?;
        joined.extend(fs::read(product)?);
        fs::write(initrd, joined)?;
    }
    let arguments = direct_arguments(disk)?;
    Ok(Boot::Direct {
        kernel: dist("vmlinux")?,
        initrd: initrd.to_owned(),
        arguments: format!("{arguments} rdinit=/lab-agent lqx.agent=helper"),
    })
}

pub(crate) fn direct_arguments(disk: &Path) -> Result<String> {
    let (product, install) = (image::uki::COMMAND_LINE, media::disk_guid(disk)?);
    Ok(format!(
        "{product} lqx.install={install} {RAFT_ARGUMENTS} {KERNEL_ARGUMENTS}"
    ))
}

fn helper_archive() -> Result<Vec<u8>> {
    let mut archive = Initramfs::default();
    for folder in ["dev", "lab", "lab/dev", "lab/modules", "lab/proc"] {
        archive.dir(folder)?;
    }
    archive.console()?;
    archive.copy("lab-agent", 0o755, &runner::agent_binary()?)?;
    let modules = Modules::read(&modules_of(&dist("vmlinux")?)?)?;
    for (number, file) in modules.closure(HELPER_MODULES).iter().enumerate() {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        archive.copy(&format!("lab/modules/{number:03}-{name}"), 0o644, file)?;
    }
    archive.finish()
}
