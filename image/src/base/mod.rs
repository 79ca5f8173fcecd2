//! The seam between the product and what lies under it: a *base* is a kernel, a root tree, an os-release and boot pieces.
//!
//! There are three producers: [`buildroot`] for releases, [`debian`] for development and CI, and a
//! prepared [`directory`]. Each is checked against `image/base/needs.toml` ([`needs`]).

pub mod buildroot;
pub mod debian;
pub mod directory;
mod firmware_volume;
mod guest_firmware;
pub mod lock;
pub mod mirror;
pub mod needs;
pub mod ovmf_pvscsi;
pub mod packages;
pub mod seabios;
pub mod source;
pub mod update;

use std::path::PathBuf;

use anyhow::Result;
use serde::Serialize;

use crate::paths::Paths;
use crate::tree::Tree;
use needs::Needs;

/// Which producer of bases to use.
#[derive(Clone, Debug)]
pub enum Base {
    /// The packages of `image/base/debian.lock`.
    Debian,
    /// A folder with `vmlinuz`, `root/`, `os-release`, `linuxx64.efi.stub` and `systemd-bootx64.efi`.
    Directory(PathBuf),
    /// The output directory of `buildroot-external/build.sh`.
    Buildroot(PathBuf),
}

/// What a base hands over.
#[derive(Debug)]
pub struct BaseSystem {
    /// `buildroot`, `debian` or `directory`.
    pub kind: &'static str,
    /// The bzImage.
    pub vmlinuz: PathBuf,
    /// The version as `uname -r` will say it.
    pub kernel_version: String,
    /// systemd's EFI stub, the first part of the UKI.
    pub stub: PathBuf,
    /// The boot loader for the installed disk.
    pub boot_loader: PathBuf,
    /// Programs, libraries and modules, without anything of ours.
    pub tree: Tree,
    /// The modules of the VM that reads backups.
    pub reader_drivers: Tree,
    /// What the base says it is (its own os-release), for the record.
    pub os_release: String,
    /// What went in.
    pub packages: Vec<PackageRecord>,
    /// Changes when anything above does.
    pub digest: String,
}

/// A package as recorded in the manifest.
#[derive(Clone, Debug, Serialize)]
pub struct PackageRecord {
    /// The package's name.
    pub name: String,
    /// Its version.
    pub version: String,
    /// The SHA-256 of its archive.
    pub sha256: String,
}

impl Base {
    /// The base that `make` was given as `BASE`.
    pub fn selected() -> Self {
        buildroot::selected_output().map_or(Self::Debian, Self::Buildroot)
    }

    /// Gets the base ready and checks it against what the product needs.
    pub fn prepare(&self, paths: &Paths) -> Result<BaseSystem> {
        let needs = Needs::read(paths)?;
        let mut base = match self {
            Base::Buildroot(output) => buildroot::prepare(paths, output, &needs),
            Base::Debian => debian::prepare(paths, &needs),
            Base::Directory(dir) => directory::prepare(dir, &needs),
        }?;
        crate::signing::add_keys(&mut base, &crate::keys::Keys::for_build(paths)?)?;
        Ok(base)
    }
}
