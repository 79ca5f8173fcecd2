//! The release base, read from the output directory of `buildroot-external/build.sh`.
//!
//! Buildroot supplies the kernel, its modules and the file system tools. The boot loader, UEFI
//! firmware and swtpm come from the same pinned packages as in the development base, so that a
//! VM's TPM state and measurements stay valid on both.

#[cfg(test)]
mod lint;
mod packages;

use std::path::{Path, PathBuf};
use std::{env, fs};

use anyhow::{Context, Result, ensure};

use self::packages::Packages;
use super::needs::Needs;
use super::packages::PackageSet;
use super::{BaseSystem, debian, ovmf_pvscsi, seabios};
use crate::digest::{self, Inputs};
use crate::modules::Modules;
use crate::paths::Paths;
use crate::tool::{run, tool};
use crate::tree::{Node, Tree};
use crate::{cache, kernel, libraries};

/// Marks the [`PackageRecord`](super::PackageRecord) names of packages that Buildroot built.
pub(crate) const PACKAGE_PREFIX: &str = "buildroot/";

/// The programs of `needs.toml` that come from pinned packages.
const PINNED_PROGRAMS: [&str; 1] = ["usr/bin/swtpm"];
/// Pinned packages that contribute nothing to this base.
const REPLACED_PACKAGES: [&str; 4] = ["dosfstools", "e2fsprogs", "libext2fs", "libcom-err"];

/// Ends every signed kernel module (`MODULE_SIG_STRING` in Linux).
const SIGNATURE_MARKER: &[u8] = b"~Module signature appended~\n";

/// Buildroot's output directory, if `make BASE=buildroot` selected this base.
pub fn selected_output() -> Option<PathBuf> {
    env::var_os("LQX_BUILDROOT_OUTPUT").map(PathBuf::from)
}

/// Assembles the base and checks it against `needs`.
pub fn prepare(paths: &Paths, output: &Path, needs: &Needs) -> Result<BaseSystem> {
    let built = Packages::read(output)?;
    let (root, vmlinuz) = (output.join("target"), output.join("images/bzImage"));
    let image = fs::read(&vmlinuz).with_context(|| format!("reading {}", vmlinuz.display()))?;
    let kernel_version = kernel::version(&image)?;

    let pinned = PackageSet::HOST.unpack(paths)?;
    let mut tree = Tree::default();
    let pvscsi = ovmf_pvscsi::prepare(paths)?;
    let bios = seabios::prepare(paths)?;
    let (stub, boot_loader) = debian::add_uefi_files(&mut tree, &pinned.root, &pvscsi, &bios)?;
    for program in needs.programs.keys() {
        let file = match PINNED_PROGRAMS.contains(&program.as_str()) {
            true => pinned.root.join(program),
            false => static_program(&root, program)?,
        };
        tree.file(program, 0o755, &file)?;
    }
    libraries::add(&mut tree, &pinned.root)?;

    let modules = Modules::read(&root, &kernel_version)?;
    needs.check(&tree, &modules, Some(&built.kernel_config()?))?;
    let dir = format!("lib/modules/{kernel_version}");
    check_signatures(&root.join(&dir))?;
    // Lists the firmware of built-in drivers.
    let modinfo = format!("{dir}/modules.builtin.modinfo");
    tree.file(&modinfo, 0o644, &root.join(&modinfo))?;
    let compressed = compress_modules(paths, &root.join(dir))?;
    let reader_drivers = needs.reader_drivers(&modules, Some(&compressed))?;
    modules.select(&needs.all_modules())?.put_compressed_into(
        &mut tree,
        &compressed,
        &modules.select(&debian::uncompressed_modules(needs))?,
    )?;

    let mut packages = pinned.packages;
    packages.retain(|package| {
        !REPLACED_PACKAGES
            .iter()
            .any(|name| package.name.starts_with(name))
    });
    packages.push(ovmf_pvscsi::record());
    packages.extend(built.records()?);
    let digest = Inputs::default()
        .file("kernel", &vmlinuz)?
        .value("pinned", pinned.digest)
        .value("tree", content_digest(&tree)?)
        .value("reader", content_digest(&reader_drivers)?)
        .finish();
    Ok(BaseSystem {
        kind: "buildroot",
        vmlinuz,
        kernel_version,
        stub,
        boot_loader,
        tree,
        reader_drivers,
        os_release: fs::read_to_string(root.join("usr/lib/os-release"))?,
        packages,
        digest,
    })
}

/// Finds `program` in Buildroot's root tree, in which `/sbin` and `/usr/sbin` are separate.
fn static_program(root: &Path, program: &str) -> Result<PathBuf> {
    let file = [program, program.trim_start_matches("usr/")]
        .iter()
        .find_map(|path| fs::canonicalize(root.join(path)).ok())
        .with_context(|| format!("Buildroot did not install /{program}"))?;
    ensure!(
        libraries::linkage(&fs::read(&file)?)?.needed.is_empty(),
        "Buildroot's /{program} is not statically linked; keep BR2_STATIC_LIBS=y"
    );
    Ok(file)
}

/// Fails if a module below `dir` is unsigned, because the kernel would refuse to load it.
fn check_signatures(dir: &Path) -> Result<()> {
    let mut tree = Tree::default();
    tree.folder(dir)?;
    for (path, _) in tree.iter().filter(|(path, _)| path.ends_with(".ko")) {
        ensure!(
            fs::read(dir.join(path))?.ends_with(SIGNATURE_MARKER),
            "the kernel module {path} is unsigned; keep CONFIG_MODULE_SIG_ALL=y, and do not strip \
             modules after they are installed"
        );
    }
    Ok(())
}

/// A cached copy of the module directory `dir` with `.ko.xz` files.
fn compress_modules(paths: &Paths, dir: &Path) -> Result<PathBuf> {
    let mut tree = Tree::default();
    tree.folder(dir)?;
    let entry = cache::entry(
        &paths.cache.join("base"),
        "modules",
        &content_digest(&tree)?,
    );
    cache::ensure(&entry, |work| {
        for (path, node) in tree.iter() {
            if let Node::Dir(_) = node {
                fs::create_dir(work.join(path))?;
            } else if path.ends_with(".ko") {
                // The kernel's decoder does not support the default check, CRC64.
                let options = ["-c", "-T1", "--check=crc32", "--lzma2=dict=1MiB"];
                let compressed = run(tool("xz").args(options).arg(dir.join(path)))?;
                fs::write(work.join(format!("{path}.xz")), compressed)?;
            }
        }
        Ok(())
    })?;
    Ok(entry)
}

fn content_digest(tree: &Tree) -> Result<String> {
    let mut inputs = Inputs::default();
    for (path, node) in tree.iter() {
        if let Node::File(_, content) = node {
            inputs = inputs.value(path, digest::of_bytes(&content.read()?));
        }
    }
    Ok(inputs.finish())
}
