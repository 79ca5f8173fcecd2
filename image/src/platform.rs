//! Identifies an image's platform: everything that a live update does not replace.

use std::collections::BTreeMap;

use anyhow::Result;
use boot_trust::TRUSTED_KEYS;
use boot_trust::platform::Platform;

use crate::base::BaseSystem;
use crate::digest::{self, Inputs};
use crate::paths::Paths;
use crate::tree::{Node, Tree};
use crate::uki::COMMAND_LINE;

/// The part that a path belongs to, by prefix. All other paths are system files.
const PARTS: [(&str, &str); 6] = [
    (TRUSTED_KEYS, "signing keys"),
    ("kernel/x86/microcode", "CPU microcode"),
    ("lib/modules", "kernel modules"),
    ("usr/lib/modules", "kernel modules"),
    ("usr/lib/firmware", "device firmware"),
    ("usr/lib/limiquantix/engines.squashfs", "engines"),
];

/// The platform of an image that has these `trees` besides its replaceable programs.
pub(crate) fn identify(paths: &Paths, base: &BaseSystem, trees: &[&Tree]) -> Result<Platform> {
    let mut platform = of_trees(trees)?;
    for (name, digest) in [
        ("kernel", digest::of_file(&base.vmlinuz)?),
        (
            "kernel command line",
            digest::of_bytes(COMMAND_LINE.as_bytes()),
        ),
        ("EFI stub", digest::of_file(&base.stub)?),
        ("init", init_source(paths)?),
    ] {
        platform.0.insert(name.to_owned(), digest);
    }
    Ok(platform)
}

/// Init counts by its source, because its binary can change with the workspace's version number.
pub(crate) fn init_source(paths: &Paths) -> Result<String> {
    let mut source = Tree::default();
    source.folder(&paths.repo.join("image/init/src"))?;
    Ok(of_trees(&[&source])?.id())
}

fn of_trees(trees: &[&Tree]) -> Result<Platform> {
    let mut parts: BTreeMap<&str, Inputs> = BTreeMap::new();
    for (path, node) in trees.iter().flat_map(|tree| tree.iter()) {
        let entry = match node {
            _ if path == "init" => continue,
            Node::Dir(mode) => format!("directory {mode}"),
            Node::Link(target) => format!("link {target}"),
            Node::File(mode, content) => {
                format!("file {mode} {}", digest::of_bytes(&content.read()?))
            }
        };
        let part = PARTS.iter().find(|part| path.starts_with(part.0));
        let part = part.map_or("system files", |part| part.1);
        let inputs = parts.remove(part).unwrap_or_default();
        parts.insert(part, inputs.value(path, entry));
    }
    let digests = (parts.into_iter()).map(|(name, inputs)| (name.to_owned(), inputs.finish()));
    Ok(Platform(digests.collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_file_except_the_init_binary_counts_for_its_part() {
        let mut tree = Tree::default();
        tree.dir("usr/lib/limiquantix", 0o755).unwrap();
        for path in ["init", "etc/hosts", "lib/modules/kvm.ko"] {
            tree.bytes(path, 0o644, "old").unwrap();
        }
        let before = of_trees(&[&tree]).unwrap();
        for (path, part) in [
            ("init", ""),
            ("etc/hosts", "system files"),
            ("lib/modules/kvm.ko", "kernel modules"),
            ("usr/lib/limiquantix/update-keys/next.cer", "signing keys"),
        ] {
            let mut changed = tree.clone();
            changed.replace(path, 0o644, b"new".to_vec()).unwrap();
            let after = of_trees(&[&changed]).unwrap();
            assert_eq!(before.differences(&after).join(", "), part);
            assert_eq!(after.differences(&before).join(", "), part);
            assert_eq!(before.id() == after.id(), part.is_empty());
        }
    }
}
