//! What is tested: the files `image` made, and the kernel that test guests run.

use std::env;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use image::base::buildroot;
use image::base::packages::PackageSet;
use image::paths::Paths;

/// The top of the source tree.
pub fn repository() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().unwrap_or(here).to_owned()
}

/// Where things that may be deleted at any time are kept: `LQX_CACHE`, else `.cache/` in the repository.
pub fn cache() -> PathBuf {
    env::var_os("LQX_CACHE").map_or_else(|| repository().join(".cache"), PathBuf::from)
}

/// What is slow to build and the same for every checkout: `LQX_USER_CACHE`, else `limiquantix/` in
/// the user's cache directory.
pub(crate) fn user_cache() -> PathBuf {
    Paths::new(&repository()).user_cache()
}

/// The directory of the images: `LQX_DIST`, else `dist/` in the repository.
pub(crate) fn dist_directory() -> PathBuf {
    env::var_os("LQX_DIST").map_or_else(|| repository().join("dist"), PathBuf::from)
}

/// A file of `dist/`, or which command makes it.
pub fn dist(name: &str) -> Result<PathBuf> {
    let file = dist_directory().join(name);
    if file.is_file() {
        return Ok(file);
    }
    let verb = match name {
        "limiquantix.iso" => "iso",
        "limiquantix.raw" => "disk",
        _ => "uki",
    };
    bail!("{} is missing: `make {verb}` builds it", file.display())
}

/// The built image's initramfs.
pub fn initrd() -> Result<PathBuf> {
    dist("initrd.zst").or_else(|_| dist("initrd.lz4"))
}

/// A program that cargo built into the same directory as the running one.
pub(crate) fn sibling_program(name: &str) -> Result<PathBuf> {
    let file = env::current_exe()?.with_file_name(name);
    if !file.is_file() {
        bail!("{} is missing: `make binaries` builds it", file.display());
    }
    Ok(file)
}

/// The kernel that test guests boot, and its modules.
#[derive(Debug, Clone)]
pub struct GuestKernel {
    /// An ELF image (PVH entry: no decompressor, which is what makes it fast under emulation) or a bzImage.
    pub kernel: PathBuf,
    /// Its `lib/modules/<release>`.
    pub modules: PathBuf,
}

impl GuestKernel {
    /// `LQX_RUNNER_KERNEL` and `LQX_RUNNER_MODULES`, or else Debian's kernel, which is the image's
    /// on the Debian base.
    pub fn find() -> Result<Self> {
        let kernel = match env::var_os("LQX_RUNNER_KERNEL") {
            Some(path) => PathBuf::from(path),
            None if buildroot::selected_output().is_some() => Self::debian()?.kernel,
            None => dist("vmlinux")?,
        };
        let modules = match env::var_os("LQX_RUNNER_MODULES") {
            Some(path) => PathBuf::from(path),
            None => modules_of(&kernel)?,
        };
        Ok(Self { kernel, modules })
    }

    /// Debian's generic kernel, with its `vmlinuz` beside it. Unlike Buildroot's, it has the drivers
    /// for all devices of a VM.
    pub fn debian() -> Result<Self> {
        let root = PackageSet::KERNEL.unpack(&Paths::new(&repository()))?.root;
        let mut releases = root.join("lib/modules").read_dir()?;
        let release = releases.next().context("no kernel")??;
        let unpacked = root.file_name().context("no package directory")?;
        let folder = cache().join("debian-kernel").join(unpacked);
        if !folder.is_dir() {
            std::fs::create_dir_all(cache().join("debian-kernel"))?;
            let work = tempfile::tempdir_in(cache().join("debian-kernel"))?;
            let compressed = root.join(format!("boot/vmlinuz-{}", release.file_name().display()));
            std::fs::copy(&compressed, work.path().join("vmlinuz"))?;
            image::kernel::extract(&compressed, &work.path().join("vmlinux"))?;
            // Another test may have been faster.
            std::fs::rename(work.path(), &folder).or_else(|error| match folder.is_dir() {
                true => Ok(()),
                false => Err(error),
            })?;
        }
        Ok(Self {
            kernel: folder.join("vmlinux"),
            modules: release.path(),
        })
    }
}

/// The `lib/modules/<release>` of an ELF kernel that `image` made, where `image` unpacked its package.
pub fn modules_of(kernel: &Path) -> Result<PathBuf> {
    unpacked_modules(&cache(), &release(kernel)?)
}

/// The release an ELF kernel says it is, for instance `6.1.0-50-amd64`.
fn release(kernel: &Path) -> Result<String> {
    let bytes = std::fs::read(kernel).with_context(|| format!("reading {}", kernel.display()))?;
    let said = regex::bytes::Regex::new(r"Linux version ([0-9][^ ]+) ")?;
    let found = said.captures(&bytes).with_context(|| {
        format!(
            "{} does not say its release: not an ELF kernel?",
            kernel.display()
        )
    })?;
    Ok(String::from_utf8_lossy(&found[1]).into_owned())
}

/// A file of the packages that `image` unpacked in the cache.
pub fn unpacked(path: &str) -> Option<PathBuf> {
    let paths = Paths::new(&repository());
    let mut files = [PackageSet::GUEST, PackageSet::HOST]
        .into_iter()
        .filter_map(|set| Some(set.unpack(&paths).ok()?.root.join(path)));
    files.find(|file| file.is_file())
}

/// The stub that UKIs begin with.
pub fn uki_stub() -> Result<PathBuf> {
    unpacked("usr/lib/systemd/boot/efi/linuxx64.efi.stub")
        .context("the UKI stub is not in the cache: `make uki` fetches it")
}

/// `lib/modules/<release>` in the unpacked packages of the cache.
fn unpacked_modules(cache: &Path, release: &str) -> Result<PathBuf> {
    let packages = cache.join("base");
    let entries = packages.read_dir().with_context(|| {
        format!(
            "{}: `make rootfs` unpacks the kernel there",
            packages.display()
        )
    })?;
    let buildroot = buildroot::selected_output().map(|output| output.join("target"));
    entries
        .flatten()
        .map(|entry| entry.path())
        .chain(buildroot)
        .map(|root| root.join("lib/modules").join(release))
        .find(|modules| modules.join("modules.dep").is_file())
        .with_context(|| {
            format!(
                "no modules of kernel {release} below {}: `make rootfs` fetches them",
                packages.display()
            )
        })
}
