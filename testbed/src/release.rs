//! Other versions of the operating system: made of what is built, for hosts to be updated to.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use boot_trust::platform::{LiveManifest, SECTION};
use image::archive::{self, Compression};
use image::base::Base;
use image::keys::Keys;
use image::paths::Paths;
use image::rootfs::{self, Recipe};
use image::{disk, signing, uki};

use crate::artifacts::{cache, dist, repository, uki_stub};
use crate::initramfs::Initramfs;

/// The built images of a release, which `LQX_OLDER` names.
#[derive(Debug)]
pub struct Older {
    /// Its `dist/`.
    pub dist: PathBuf,
    /// Its version number.
    pub version: String,
}

impl Older {
    /// Reads the release's manifest.
    pub fn find() -> Result<Self> {
        let dist = std::env::var_os("LQX_OLDER").map(PathBuf::from);
        let dist = dist.context("LQX_OLDER names no release; `make` sets it for this test")?;
        let file = dist.join("manifest.json");
        let manifest = fs::read(&file).with_context(|| format!("reading {}", file.display()))?;
        let manifest: serde_json::Value = serde_json::from_slice(&manifest)?;
        let version = manifest["version"].as_str().context("no version")?;
        Ok(Self {
            dist,
            version: version.to_owned(),
        })
    }
}

/// A version.
#[derive(Debug)]
pub struct Release {
    /// In one file.
    pub uki: PathBuf,
    paths: Paths,
    version: String,
}

impl Release {
    /// Makes one in `folder`, whose kernel is told `arguments` too. With `broken`, its daemon ends as soon as it is started.
    pub fn make(folder: &Path, version: &str, arguments: &str, broken: bool) -> Result<Self> {
        let mut paths = Paths::new(&repository());
        paths.cache = cache();
        paths.dist = folder.join(version);
        if broken {
            let binaries = folder.join(format!("{version}-binaries"));
            fs::create_dir_all(&binaries)?;
            for (from, to) in [("init", "init"), ("lqx", "hostd")] {
                let from = paths.binaries.join(from);
                fs::copy(&from, binaries.join(to))
                    .with_context(|| format!("copying {}", from.display()))?;
            }
            paths.binaries = binaries;
        }
        let recipe = Recipe {
            version: version.to_owned(),
            compression: Compression::Lz4,
        };
        let base = Base::selected().prepare(&paths)?;
        let rootfs = rootfs::build(&paths, &base, &recipe)?;
        let cmdline = format!("{} {arguments}", uki::COMMAND_LINE);
        let sections = [
            (".osrel", rootfs::os_release(version).into_bytes()),
            (".cmdline", cmdline.into_bytes()),
            (".linux", fs::read(&rootfs.vmlinuz)?),
            (".initrd", uki::terminated(fs::read(&rootfs.initrd)?)),
        ];
        let file = paths.dist.join("limiquantix.efi");
        let unsigned = uki::assemble(&fs::read(&base.stub)?, &sections)?;
        fs::write(
            &file,
            signing::sign_uki(&unsigned, &Keys::for_build(&paths)?)?,
        )?;
        Ok(Self {
            uki: file,
            paths,
            version: version.to_owned(),
        })
    }

    /// Like [`variant`], for any built image, which then trusts this build's keys.
    pub fn repack(folder: &Path, built: &Path, version: &str, arguments: &str) -> Result<Self> {
        let mut paths = Paths::new(&repository());
        paths.cache = cache();
        paths.dist = folder.join(version);
        fs::create_dir_all(&paths.dist)?;
        let uki = paths.dist.join("limiquantix.efi");
        let keys = Keys::for_build(&paths)?;
        fs::write(&uki, variant_of(built, version, arguments, &keys)?)?;
        Ok(Self {
            uki,
            paths,
            version: version.to_owned(),
        })
    }

    /// A disk on which it is installed.
    pub fn disk(&self) -> Result<PathBuf> {
        let base = Base::selected().prepare(&self.paths)?;
        disk::build(&self.paths, &base, &self.uki, &self.version)
    }
}

/// The built image with another version, more kernel arguments and other keys. This is faster than
/// [`Release::make`], because the changed files are appended to the initramfs.
pub fn variant(version: &str, arguments: &str, keys: &Keys) -> Result<Vec<u8>> {
    variant_of(&dist("limiquantix.efi")?, version, arguments, keys)
}

/// The built image with another version and the same platform, for a live update. With `broken`,
/// its daemon exits at once, and the image is small because it has nothing to boot.
pub fn live_variant(version: &str, broken: bool) -> Result<Vec<u8>> {
    let paths = Paths::new(&repository());
    let built = fs::read(dist("limiquantix.efi")?)?;
    let section = |name: &str| uki::section(&built, name);
    let mut manifest: LiveManifest = serde_json::from_slice(&section(SECTION)?)?;
    let (daemon, kernel, mut initrd) = match broken {
        true => ("init", vec![0], Vec::new()),
        false => ("hostd", section(".linux")?, section(".initrd")?),
    };
    initrd.truncate(manifest.programs.start);
    let (tools, guest) = (dist(".guest-tools.iso.gz")?, dist(".test-guest.initrd")?);
    let (daemon, reader) = (paths.binaries.join(daemon), dist(image::reader::FILE)?);
    let programs = rootfs::programs(version, &daemon, &tools, &guest, &reader)?;
    manifest.programs = archive::append_programs(&mut initrd, &programs, Compression::Lz4)?;
    let sections = [
        (".osrel", rootfs::os_release(version).into_bytes()),
        (".cmdline", section(".cmdline")?),
        (".uname", section(".uname")?),
        (".linux", kernel),
        (".initrd", uki::terminated(initrd)),
        (SECTION, serde_json::to_vec(&manifest)?),
    ];
    let unsigned = uki::assemble(&fs::read(uki_stub()?)?, &sections)?;
    signing::sign_uki(&unsigned, &Keys::for_build(&paths)?)
}

fn variant_of(built: &Path, version: &str, arguments: &str, keys: &Keys) -> Result<Vec<u8>> {
    let built = fs::read(built).with_context(|| format!("reading {}", built.display()))?;
    let os_release = rootfs::os_release(version).into_bytes();
    let mut overlay = Initramfs::default();
    overlay.file("etc/os-release", 0o644, &os_release)?;
    for (name, key) in ["current", "next"].into_iter().zip(keys.trusted()?) {
        overlay.file(
            &format!("{}/{name}.cer", boot_trust::TRUSTED_KEYS),
            0o644,
            key.der(),
        )?;
    }
    let mut initrd = uki::terminated(uki::section(&built, ".initrd")?);
    initrd.extend(overlay.finish()?);
    let sections = [
        (".osrel", os_release),
        (
            ".cmdline",
            format!("{} {arguments}", uki::COMMAND_LINE).into_bytes(),
        ),
        (".uname", uki::section(&built, ".uname")?),
        (".linux", uki::section(&built, ".linux")?),
        (".initrd", initrd),
    ];
    signing::sign_uki(&uki::assemble(&fs::read(uki_stub()?)?, &sections)?, keys)
}

/// An image without its engines file system, which is almost half of it, signed with this build's
/// keys. A host that boots it has no encryption, block pools, firewall or time synchronization. A
/// live update keeps the engines that the host has booted with.
pub fn without_engines(image: &[u8]) -> Result<Vec<u8>> {
    let mut sections = Vec::new();
    for name in [".osrel", ".cmdline", ".uname", ".linux"] {
        sections.push((name, uki::section(image, name)?));
    }
    let mut initrd = uki::section(image, ".initrd")?;
    let removed = remove_file(&mut initrd, "usr/lib/limiquantix/engines.squashfs")?;
    sections.push((".initrd", initrd));
    if let Ok(manifest) = uki::section(image, SECTION) {
        let mut manifest: LiveManifest = serde_json::from_slice(&manifest)?;
        manifest.programs = manifest.programs.start - removed..manifest.programs.end - removed;
        sections.push((SECTION, serde_json::to_vec(&manifest)?));
    }
    let unsigned = uki::assemble(&fs::read(uki_stub()?)?, &sections)?;
    signing::sign_uki(&unsigned, &Keys::for_build(&Paths::new(&repository()))?)
}

/// Removes a file from the uncompressed archive that starts `initrd`. Returns the bytes saved.
fn remove_file(initrd: &mut Vec<u8>, path: &str) -> Result<usize> {
    let mut start = 0;
    loop {
        let reader = cpio::newc::Reader::new(&initrd[start..])?;
        ensure!(!reader.entry().is_trailer(), "the initramfs has no {path}");
        let is_wanted = reader.entry().name() == path;
        let end = initrd.len() - reader.finish()?.len();
        if is_wanted {
            initrd.drain(start..end);
            return Ok(end - start);
        }
        start = end;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_a_file_keeps_the_rest_of_an_initramfs() -> Result<()> {
        let initrd = |names: &[&str]| -> Result<Vec<u8>> {
            let mut bytes = Vec::new();
            for name in names {
                let mut file = cpio::newc::Builder::new(name).write(bytes, 5);
                std::io::Write::write_all(&mut file, b"bytes")?;
                bytes = file.finish()?;
            }
            Ok([cpio::newc::trailer(bytes)?, b"compressed".to_vec()].concat())
        };
        let (mut whole, rest) = (initrd(&["a", "big", "c"])?, initrd(&["a", "c"])?);
        assert_eq!(whole.len() - rest.len(), remove_file(&mut whole, "big")?);
        assert_eq!(whole, rest);
        assert!(remove_file(&mut whole, "big").is_err());
        Ok(())
    }
}
