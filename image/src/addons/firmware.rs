//! Selects the device firmware that the drivers of a base declare with `MODULE_FIRMWARE`.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail};

use crate::base::packages::PackageTree;
use crate::tool::{run, tool};
use crate::tree::{Content, Node, Tree};

/// The firmware files that the modules and built-in drivers in `tree` declare.
pub(super) fn declared(tree: &Tree) -> Result<BTreeSet<String>> {
    let (mut names, mut modules) = (BTreeSet::new(), Vec::new());
    for (path, node) in tree.iter() {
        match node {
            Node::File(_, content) if path.ends_with("/modules.builtin.modinfo") => {
                let fields = content.read()?;
                for field in String::from_utf8_lossy(&fields).split('\0') {
                    names.extend(
                        field
                            .split_once(".firmware=")
                            .map(|(_, name)| name.to_owned()),
                    );
                }
            }
            Node::File(_, Content::Host(file))
                if path.ends_with(".ko") || path.contains(".ko.") =>
            {
                modules.push(file);
            }
            _ => {}
        }
    }
    if !modules.is_empty() {
        let listed = run(tool("modinfo").args(["-F", "firmware"]).args(modules))?;
        names.extend(String::from_utf8(listed)?.lines().map(str::to_owned));
    }
    Ok(names)
}

/// Copies the `declared` files from `source` into the tree at `root`, compressed.
/// A file that is neither available nor waived is an error.
pub(super) fn copy(
    declared: &BTreeSet<String>,
    waived: &BTreeMap<String, String>,
    source: &Path,
    root: &Path,
) -> Result<()> {
    let (available, missing): (Vec<_>, Vec<_>) = (declared.iter().map(String::as_str))
        .filter(|name| !waived.keys().any(|prefix| name.starts_with(prefix)))
        .partition(|name| source.join(name).is_file());
    if !missing.is_empty() {
        bail!(
            "drivers need firmware that no package provides: {}; add the packages to debian.toml \
             or waive the files in addons.toml",
            missing.join(", ")
        );
    }
    for name in available {
        compress(
            &source.join(name),
            &root.join(format!("usr/lib/firmware/{name}.xz")),
        )?;
    }
    Ok(())
}

/// Copies the licence texts, which must accompany the firmware.
pub(super) fn copy_licences(packages: &PackageTree, root: &Path) -> Result<()> {
    packages.packages.iter().try_for_each(|package| {
        let path = format!("usr/share/doc/{}/copyright", package.name);
        compress(&packages.root.join(&path), &root.join(path + ".xz"))
    })
}

fn compress(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to.parent().context("no parent directory")?)?;
    // The kernel's decoder does not support the default check, CRC64.
    let bytes = run(tool("xz")
        .args(["-c", "-6", "-T1", "--check=crc32"])
        .arg(from))?;
    fs::write(to, bytes).with_context(|| format!("writing {}", to.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declared_firmware_must_be_available_or_waived() {
        let (source, root) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::write(source.path().join("nic.fw"), "code").unwrap();
        let mut tree = Tree::default();
        let fields = "nic.license=GPL\0nic.firmware=nic.fw\0hba.firmware=hba/1.bin\0";
        tree.bytes("lib/modules/6/modules.builtin.modinfo", 0o644, fields)
            .unwrap();
        let declared = declared(&tree).unwrap();

        let error = copy(&declared, &BTreeMap::new(), source.path(), root.path()).unwrap_err();
        assert!(
            error.to_string().contains("provides: hba/1.bin;"),
            "{error}"
        );

        let waived = BTreeMap::from([("hba/".into(), "in flash".into())]);
        copy(&declared, &waived, source.path(), root.path()).unwrap();
        let copied = root.path().join("usr/lib/firmware/nic.fw.xz");
        assert_eq!(run(tool("xz").arg("-dc").arg(copied)).unwrap(), b"code");
    }
}
