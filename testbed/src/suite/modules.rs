//! Finds the testbed's source files that a module can reach.
//!
//! All appliance tests are in one binary, so its hash would tie every result to every test. This
//! follows paths between top-level modules instead. It reads text, and so errs towards too many.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use anyhow::{Context, Result};
use regex::Regex;

/// The first name after a root, or a whole `use` tree.
static PATH: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r"\b(crate::|testbed::|(?:super::)+)(\w+|\{[^;]*)";
    Regex::new(pattern).expect("the pattern is valid")
});
static INCLUSION: LazyLock<Regex> = LazyLock::new(|| {
    let pattern = r#"(?:#\[path = |include_str!\(|include_bytes!\()\s*"([^"]+)""#;
    Regex::new(pattern).expect("the pattern is valid")
});

/// The files of `module` in the crate directory `root`, and of every module that they name there
/// or in the testbed's library, whose directory is `library`.
pub(super) fn reachable(library: &Path, root: &Path, module: &str) -> Result<BTreeSet<PathBuf>> {
    let mut pending = Vec::from_iter(files_of(root, module)?.into_iter().map(|it| (root, it)));
    let mut found = BTreeSet::new();
    while let Some((root, file)) = pending.pop() {
        if !found.insert(file.clone()) || file.extension().is_none_or(|it| it != "rs") {
            continue;
        }
        let text = fs::read_to_string(&file).with_context(|| format!("reading {file:?}"))?;
        for path in PATH.captures_iter(&text) {
            let root = match &path[1] {
                "testbed::" => library,
                "crate::" => root,
                supers if supers.matches("super").count() >= depth(root, &file) => root,
                _ => continue,
            };
            for name in path[2].split(|it: char| it != '_' && !it.is_alphanumeric()) {
                pending.extend(files_of(root, name)?.into_iter().map(|it| (root, it)));
            }
        }
        for inclusion in INCLUSION.captures_iter(&text) {
            let mut included = file.with_file_name(&inclusion[1]);
            if included.ends_with("mod.rs") {
                included.pop();
            }
            pending.extend(files_in(&included)?.into_iter().map(|it| (root, it)));
        }
    }
    Ok(found)
}

/// How many times `super` leads from a file to its crate's root.
fn depth(root: &Path, file: &Path) -> usize {
    let Ok(relative) = file.strip_prefix(root) else {
        return usize::MAX;
    };
    relative.components().count() - usize::from(file.ends_with("mod.rs"))
}

fn files_of(root: &Path, module: &str) -> Result<Vec<PathBuf>> {
    if module.is_empty() {
        return Ok(Vec::new());
    }
    let (file, directory) = (root.join(format!("{module}.rs")), root.join(module));
    Ok([files_in(&file)?, files_in(&directory)?].concat())
}

/// A file itself, or all files below a directory.
fn files_in(path: &Path) -> Result<Vec<PathBuf>> {
    if !path.is_dir() {
        return Ok(Vec::from_iter(path.canonicalize().ok()));
    }
    let mut files = Vec::new();
    for entry in fs::read_dir(path)? {
        files.extend(files_in(&entry?.path())?);
    }
    Ok(files)
}
