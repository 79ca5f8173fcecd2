//! Builds the engines file system: third-party programs and their libraries in a SquashFS image.
//! `hostd_sys::engines` mounts the image and runs the programs with it as their root.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;

use anyhow::{Context, Result, bail};

use super::Contents;
use crate::archive::Compression;
use crate::base::packages::PackageTree;
use crate::libraries;
use crate::tool::{run, tool};
use crate::tree::{Node, Tree};

pub(super) const IMAGE: &str = "engines.squashfs";
pub(super) const ROOT: &str = "root";

const MOUNT_POINTS: [&str; 5] = ["dev", "proc", "run", "sys", "tmp"];
const CONFIGURATION: [(&str, &str); 5] = [
    ("etc/group", "root:x:0:\n_chrony:x:123:\n"),
    ("etc/hosts", "127.0.0.1 localhost\n::1 localhost\n"),
    ("etc/nsswitch.conf", "hosts: files dns\n"),
    // Without this file, Ceph's manager logs four errors every two seconds.
    (
        "etc/os-release",
        "ID=limiquantix\nPRETTY_NAME=limiquantix\n",
    ),
    ("etc/passwd", "root:x:0:0::/:\n_chrony:x:123:123::/:\n"),
];

/// Writes [`IMAGE`], and its contents as the directory [`ROOT`], into `dir`.
pub(super) fn build(
    packages: &PackageTree,
    contents: &Contents,
    compression: Compression,
    dir: &Path,
) -> Result<()> {
    eprintln!("building the engines file system");
    let root = dir.join(ROOT);
    write_directory(&tree(packages, contents)?, &root)?;
    let (level, block) = match compression {
        Compression::Lz4 => ("6", "128K"),
        Compression::Zstd => ("19", "1M"),
    };
    // SOURCE_DATE_EPOCH fixes the timestamps. Without an export table, a sandbox that sees one
    // directory cannot open the others by file handle.
    run(tool("mksquashfs")
        .args([root, dir.join(IMAGE)])
        .args(["-comp", "zstd", "-Xcompression-level", level, "-b", block])
        .args([
            "-all-root",
            "-root-mode",
            "755",
            "-no-xattrs",
            "-no-exports",
        ]))
    .map(drop)
}

fn tree(packages: &PackageTree, contents: &Contents) -> Result<Tree> {
    let mut tree = Tree::default();
    let files = || contents.engines.values().flatten();
    for path in files() {
        let source = packages.root.join(path);
        let metadata = fs::metadata(&source)
            .with_context(|| format!("no engine package in debian.lock provides /{path}"))?;
        let is_program = metadata.permissions().mode() & 0o100 != 0;
        tree.file(path, if is_program { 0o755 } else { 0o644 }, &source)?;
    }
    libraries::add(&mut tree, &packages.root)?;
    for path in files() {
        let missing = libraries::unmet(&tree, path)?.join(", ");
        if !missing.is_empty() {
            bail!("/{path} needs {missing}; add the packages to `engines` in debian.toml");
        }
    }
    for package in &packages.packages {
        let path = format!("usr/share/doc/{}/copyright", package.name);
        let source = packages.root.join(&path);
        if source.is_file() {
            tree.file(&path, 0o644, &source)?;
        }
    }
    for dir in MOUNT_POINTS {
        tree.dir(dir, 0o755)?;
    }
    for (path, text) in CONFIGURATION {
        tree.bytes(path, 0o644, text)?;
    }
    for (path, target) in &contents.links {
        tree.link(path, target)?;
    }
    Ok(tree)
}

fn write_directory(tree: &Tree, root: &Path) -> Result<()> {
    fs::create_dir(root)?;
    for (path, node) in tree.iter() {
        let path = root.join(path);
        match node {
            Node::Dir(_) => fs::create_dir(&path)?,
            Node::File(_, content) => fs::write(&path, content.read()?)?,
            Node::Link(target) => symlink(target, &path)?,
        }
        if let Node::Dir(mode) | Node::File(mode, _) = node {
            fs::set_permissions(&path, Permissions::from_mode(*mode))?;
        }
    }
    Ok(())
}
