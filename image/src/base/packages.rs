//! Downloads sets of pinned Debian packages and unpacks them in the cache; nothing is installed.
//!
//! apt's own helper does the downloads, so this machine's proxies and mirrors apply. Mirrors drop
//! superseded versions. If a pinned package cannot be downloaded, its whole set is replaced by the
//! current versions from the mirror's signed index, with a warning. `LQX_LOCKED=1` forbids that.

use std::fs;
use std::path::{Path, PathBuf};
use std::thread;

use anyhow::{Context, Result, bail};

use super::PackageRecord;
use super::lock::{Lock, Package, Role};
use super::mirror::Mirrors;
use super::update::{self, Sources};
use crate::cache;
use crate::digest::{self, Inputs};
use crate::paths::Paths;
use crate::tool::{run, tool};

const APT_HELPER: &str = "/usr/lib/apt/apt-helper";
const PARALLEL_JOBS: usize = 4;
/// Where a kernel's tree keeps the modules in Debian's compressed form.
pub(super) const COMPRESSED_MODULES: &str = "compressed-modules";
/// Large module directories that neither the image nor a test uses. Removed to save indexing time.
const UNUSED_MODULES: &str = "sound drivers/bluetooth drivers/comedi drivers/gpu/drm/amd \
    drivers/gpu/drm/i915 drivers/gpu/drm/nouveau drivers/gpu/drm/radeon drivers/gpu/drm/xe \
    drivers/iio drivers/infiniband/hw drivers/media drivers/net/wireless drivers/staging \
    fs/bcachefs fs/ocfs2 fs/smb net/bluetooth net/mac80211";

/// Packages that are unpacked into one tree.
#[derive(Clone, Copy, Debug)]
pub struct PackageSet {
    name: &'static str,
    roles: &'static [Role],
}

/// An unpacked [`PackageSet`].
#[derive(Debug)]
pub struct PackageTree {
    /// The directory in the cache.
    pub root: PathBuf,
    /// The versions that were unpacked.
    pub packages: Vec<PackageRecord>,
    /// Identifies those versions.
    pub digest: String,
}

impl PackageSet {
    /// The kernel of the development base.
    pub const KERNEL: Self = Self::new("kernel", &[Role::Kernel]);
    /// The programs and boot loader of the development base.
    pub const HOST: Self = Self::new("host", &[Role::Host]);
    /// The demo guest and the programs that tests run in guests.
    pub const GUEST: Self = Self::new("guest", &[Role::GuestKernel, Role::Guest]);
    /// A second guest kernel for tests.
    pub const NEWER_GUEST: Self = Self::new("newer", &[Role::NewerGuestKernel]);
    /// The sources of the engines file system.
    pub const ENGINES: Self = Self::new("engines", &[Role::Engine]);
    /// CPU microcode and device firmware.
    pub const FIRMWARE: Self = Self::new("firmware", &[Role::Firmware]);

    const fn new(name: &'static str, roles: &'static [Role]) -> Self {
        Self { name, roles }
    }

    /// Downloads and unpacks the set, unless the cache has it.
    pub fn unpack(self, paths: &Paths) -> Result<PackageTree> {
        let store = Store {
            cache: &paths.cache,
            mirrors: Mirrors::of_this_host(),
            locked: std::env::var("LQX_LOCKED").is_ok_and(|value| value == "1"),
        };
        let current = || update::resolve(paths, Sources::PointReleases);
        store.unpack(self, &Lock::read(paths)?, current)
    }

    fn packages(self, lock: &Lock) -> Vec<&Package> {
        self.roles.iter().flat_map(|role| lock.of(*role)).collect()
    }
}

/// Marks the errors that other package versions could avoid.
#[derive(Debug)]
struct Unavailable;

impl std::fmt::Display for Unavailable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a pinned package is unavailable; `make base-update` pins current versions")
    }
}

struct Store<'a> {
    cache: &'a Path,
    mirrors: Mirrors,
    locked: bool,
}

impl Store<'_> {
    fn unpack(
        &self,
        set: PackageSet,
        pinned: &Lock,
        current: impl FnOnce() -> Result<Lock>,
    ) -> Result<PackageTree> {
        let wanted = self.locate(set, pinned);
        if self.locked || wanted.root.is_dir() {
            return self.unpack_exactly(set, pinned);
        }
        // The replacement is remembered, so that later builds work offline.
        let record = wanted.root.with_extension("replacement");
        let remembered = (fs::read_to_string(&record).ok())
            .and_then(|text| toml::from_str(&text).ok())
            .map(|lock| self.locate(set, &lock))
            .filter(|tree| tree.root.is_dir());
        let tree = match remembered {
            Some(tree) => tree,
            None => match self.unpack_exactly(set, pinned) {
                Err(error) if error.is::<Unavailable>() => {
                    let lock = current().with_context(|| format!("{error:#}"))?;
                    let tree = self.unpack_exactly(set, &lock)?;
                    fs::write(&record, toml::to_string(&lock)?)?;
                    tree
                }
                result => return result,
            },
        };
        for package in &tree.packages {
            if wanted
                .packages
                .iter()
                .all(|pin| pin.sha256 != package.sha256)
            {
                eprintln!(
                    "warning: image/base/debian.lock is out of date; using {} {}",
                    package.name, package.version
                );
            }
        }
        Ok(tree)
    }

    fn locate(&self, set: PackageSet, lock: &Lock) -> PackageTree {
        let (mut inputs, mut packages) = (Inputs::default(), Vec::new());
        for package in set.packages(lock) {
            inputs = inputs.value(&package.name, &package.sha256);
            packages.push(PackageRecord {
                name: package.name.clone(),
                version: package.version.clone(),
                sha256: package.sha256.clone(),
            });
        }
        let digest = inputs.finish();
        let root = cache::entry(&self.cache.join("base"), set.name, &digest);
        PackageTree {
            root,
            packages,
            digest,
        }
    }

    fn unpack_exactly(&self, set: PackageSet, lock: &Lock) -> Result<PackageTree> {
        let tree = self.locate(set, lock);
        cache::ensure(&tree.root, |root| {
            let (packages, dir) = (set.packages(lock), self.cache.join("debs"));
            fs::create_dir_all(&dir).with_context(|| format!("creating {}", dir.display()))?;
            in_parallel(&packages, |part| {
                part.iter()
                    .try_for_each(|package| self.fetch(package, &dir))
            })
            .context(Unavailable)?;
            eprintln!("unpacking the {} packages", set.name);
            for package in packages {
                let archive = dir.join(package.file_name());
                run(tool("dpkg-deb").arg("--extract").arg(archive).arg(root))?;
            }
            // Debian 13 has nothing outside /usr.
            if !root.join("lib").exists() {
                std::os::unix::fs::symlink("usr/lib", root.join("lib"))?;
            }
            if root.join("lib/modules").is_dir() {
                index_modules(root)?;
            }
            Ok(())
        })?;
        Ok(tree)
    }

    fn fetch(&self, package: &Package, dir: &Path) -> Result<()> {
        let file = dir.join(package.file_name());
        if file.is_file() && digest::of_file(&file)? == package.sha256 {
            return Ok(());
        }
        let mirror = self.mirrors.address(package.archive);
        let address = format!("{mirror}/{}", package.path.replace('+', "%2b"));
        fetch_one(package, &address, dir, &file)
    }
}

/// Splits `items` between a few threads.
fn in_parallel<T: Sync>(items: &[T], job: impl Fn(&[T]) -> Result<()> + Sync) -> Result<()> {
    thread::scope(|scope| {
        let parts = items.chunks(items.len().div_ceil(PARALLEL_JOBS).max(1));
        let threads: Vec<_> = parts.map(|part| scope.spawn(|| job(part))).collect();
        (threads.into_iter()).try_for_each(|thread| thread.join().expect("jobs do not panic"))
    })
}

/// Decompresses a kernel's modules, which test guests cannot do, and runs `depmod`.
fn index_modules(root: &Path) -> Result<()> {
    let version = one_kernel(root)?;
    let dir = root.join("lib/modules").join(&version);
    for unused in UNUSED_MODULES.split_whitespace() {
        let unused = dir.join("kernel").join(unused);
        if unused.is_dir() {
            fs::remove_dir_all(unused)?;
        }
    }
    run(tool("cp")
        .arg("-al")
        .arg(&dir)
        .arg(root.join(COMPRESSED_MODULES)))?;
    let found = String::from_utf8(run(tool("find")
        .current_dir(&dir)
        .args(["-name", "*.ko.xz"]))?)?;
    in_parallel(&found.lines().collect::<Vec<_>>(), |part| {
        run(tool("xz").current_dir(&dir).arg("-df").args(part)).map(drop)
    })?;
    run(tool("depmod").arg("-b").arg(root).arg(&version)).map(drop)
}

/// The release of the only kernel below `root`.
pub(super) fn one_kernel(root: &Path) -> Result<String> {
    let dir = root.join("lib/modules");
    let mut found = Vec::new();
    for entry in fs::read_dir(&dir).with_context(|| format!("listing {}", dir.display()))? {
        found.push(entry?.file_name().to_string_lossy().into_owned());
    }
    match found.as_slice() {
        [version] => Ok(version.clone()),
        _ => bail!(
            "{} must contain modules for exactly one kernel; found {found:?}",
            dir.display()
        ),
    }
}

fn fetch_one(package: &Package, address: &str, dir: &Path, file: &Path) -> Result<()> {
    eprintln!(
        "fetching {} {} ({:.1} MB)",
        package.name,
        package.version,
        package.size as f64 / 1e6
    );
    let work = tempfile::Builder::new().prefix(".fetch-").tempdir_in(dir)?;
    let part = work.path().join("deb");
    let name = format!("{} {}", package.name, package.version);
    download(&name, address, &package.sha256, &part)?;
    fs::rename(&part, file).with_context(|| format!("moving {} into place", file.display()))
}

/// Downloads `address` to `file` and verifies it. Errors call it `name`.
pub(super) fn download(name: &str, address: &str, sha256: &str, file: &Path) -> Result<()> {
    if !Path::new(APT_HELPER).exists() {
        bail!(
            "{APT_HELPER} not found: the Debian base is fetched with apt, so build the image on Debian or a derivative"
        );
    }
    let fetched = run(tool(APT_HELPER)
        .args(["-o", "Acquire::Retries=3", "-o", "APT::Sandbox::User=root"])
        .args(["download-file", address])
        .arg(file)
        .arg(format!("SHA256:{sha256}")));
    if let Err(why) = fetched {
        bail!(
            "could not download {name} from {address}.\nIf the mirror is unreachable or no longer has it, set LQX_DEBIAN_MIRROR to another one. apt output: {why}"
        );
    }
    let digest = digest::of_file(file)?;
    if digest != sha256 {
        bail!("{address} has SHA-256 {digest}, but {sha256} is pinned");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::lock::Archive;
    use super::*;

    /// Builds a package into the mirror at `dir` and returns a lock that pins it.
    fn publish(dir: &Path, version: &str) -> Lock {
        let source = dir.join(version);
        fs::create_dir_all(source.join("DEBIAN")).unwrap();
        let control = format!("Package: tool\nVersion: {version}\nArchitecture: all\n");
        fs::write(source.join("DEBIAN/control"), control).unwrap();
        fs::write(source.join("version"), version).unwrap();
        let path = format!("tool_{version}.deb");
        let file = dir.join(&path);
        run(tool("dpkg-deb")
            .args(["--nocheck", "--build"])
            .args([&source, &file]))
        .unwrap();
        let package = Package {
            name: "tool".into(),
            version: version.into(),
            role: Role::Host,
            archive: Archive::Debian,
            path,
            size: 0,
            sha256: digest::of_file(&file).unwrap(),
        };
        Lock {
            suite: "test".into(),
            packages: vec![package],
        }
    }

    #[test]
    fn a_package_that_left_the_mirror_is_replaced_unless_the_build_is_locked() {
        let (mirror, cache) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (pinned, current) = (publish(mirror.path(), "1"), publish(mirror.path(), "2"));
        fs::remove_file(mirror.path().join("tool_1.deb")).unwrap();
        let address = format!("copy:{}", mirror.path().display());
        let unpack = |locked, current: Option<&Lock>| {
            let mirrors = Mirrors {
                debian: address.clone(),
                security: address.clone(),
            };
            let store = Store {
                cache: cache.path(),
                mirrors,
                locked,
            };
            store.unpack(PackageSet::HOST, &pinned, || {
                current.cloned().context("offline")
            })
        };

        let mut damaged = current.clone();
        damaged.packages[0].sha256 = "0".repeat(64);
        unpack(false, Some(&damaged)).unwrap_err();

        let tree = unpack(false, Some(&current)).unwrap();
        assert_eq!(fs::read(tree.root.join("version")).unwrap(), b"2");
        assert_eq!(tree.packages[0].version, "2");
        assert_eq!(unpack(false, None).unwrap().root, tree.root);

        let error = format!("{:#}", unpack(true, Some(&current)).unwrap_err());
        assert!(error.contains("could not download tool 1"), "{error}");
    }
}
